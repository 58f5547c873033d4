# SPDX-License-Identifier: GPL-2.0-or-later
"""The deadline of a real keeper for a fake gate, under the name that the programs of these tests import."""

from tools.rig.deadlines import Deadlines as Deadlines
