# SPDX-License-Identifier: GPL-2.0-or-later
"""Programs that start held stacks and late mounts at boot. The subpackages prepare the boot for them."""
