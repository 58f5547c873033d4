# SPDX-License-Identifier: GPL-2.0-or-later
"""Check whether this boot can get leases under its node's name.

Otherwise its Node must not attract pods.
"""

from __future__ import annotations

from collections.abc import Callable

from enforcer.model.lease import Holder
from enforcer.stores.kubernetes.connection.api import KubernetesApi
from enforcer.stores.kubernetes.sessions import SessionTracker


class OwnBoot:
    """This boot's membership in the cluster.

    ``has_session()`` is True if the keeper has opened this boot's session, and has not lost it.
    """

    def __init__(self, api: KubernetesApi, me: Holder, has_session: Callable[[], bool]) -> None:
        self.boot_ids = (me.boot_id, *(me.after or ()))  # the label must be there before the kubelet reports this boot
        self._boot_id = me.boot_id
        self._node = me.node
        self._sessions = SessionTracker(api, me)
        self._has_session = has_session

    async def is_member(self) -> bool | None:
        """Return False if it is fenced, or another machine renews the session. Raises StoreUnavailable.

        None: that is not known yet, as after each reboot. A kubelet that starts without the label would then reject the
        pods that select it, so the label must stay as it is.
        """
        if self._has_session():
            return True
        if (session := await self._sessions.get(self._node)) is None:
            return None
        has_namesake = session.holder.boot_id != self._boot_id and self._sessions.seen_renewing.get(self._node)
        return False if has_namesake or self._boot_id in session.fenced else None
