# SPDX-License-Identifier: GPL-2.0-or-later
# Goes into the scripts of both packages. It is shell, because the older version's Python knows nothing of this.
warn_of_downgrade() { # the version that takes the place of this one
    [ -d "${DPKG_ROOT:-}/sys/fs/bpf/enforcer" ] || return 0
    if { echo @VERSION@; echo "$1"; } | sort -VC; then
        return 0
    fi
    cat >&2 << END
mount-enforcer: $1 may not understand the kernel's tables of @VERSION@. Then enforcerd stays down, and guarded disks are refused.
  hint: if so, unmount the guarded disks, and run: enforcerd --detach && systemctl restart enforcer-keeper enforcerd
        or install @VERSION@ again, which is the safe way with a watchdog
END
}
