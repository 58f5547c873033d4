# SPDX-License-Identifier: GPL-2.0-or-later
"""These tests run with the unit tests, and under the same rules."""

from tests.unit.conftest import no_old_store as no_old_store
from tests.unit.conftest import only_loopback as only_loopback
from tests.unit.conftest import pytest_collection_finish as pytest_collection_finish
from tests.unit.conftest import pytest_configure as pytest_configure
from tests.unit.conftest import recorded_commands as recorded_commands
