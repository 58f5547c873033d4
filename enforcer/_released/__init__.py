# SPDX-License-Identifier: GPL-2.0-or-later
"""Code that only a released name keeps alive. Nothing of ours uses it, and it gets no new features.

Each file belongs to one living module, and runs inside it when a program first asks that module for a name that it
lacks (``old_paths.py``). Programs import these names by their released paths, never from here.
"""
