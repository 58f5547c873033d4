# SPDX-License-Identifier: GPL-2.0-or-later
"""Real stores for a node that has no daemon. Their leases promise nothing, unless ``guarantee`` is given."""

from functools import partial

from enforcer.model.lease import Guarantee
from enforcer.stores.etcd.store import EtcdStore
from enforcer.stores.sanlock.store import SanlockStore

make_etcd_store = partial(EtcdStore, guarantee=lambda _: Guarantee.NONE, arm=lambda _, promised: promised)
make_sanlock_store = partial(SanlockStore, guarantee=lambda _: Guarantee.NONE, former_names=())
