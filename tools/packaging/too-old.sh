# SPDX-License-Identifier: GPL-2.0-or-later
# Goes into the scripts of both packages, and of make install. It runs before any file is replaced.
refuse_too_old() { # the root directory
    pins=
    if [ -f "$1/etc/enforcer/enforcer.toml" ]; then
        pins=$(sed -n "s/^[^#]*bpffs[\"'[:space:]]*=[[:space:]]*[\"']\([^\"']*\).*/\1/p" "$1/etc/enforcer/enforcer.toml")
    fi
    [ -d "$1${pins:-/sys/fs/bpf/enforcer}" ] || return 0
    # It reads the version from the files, because their Python may be in the middle of an upgrade.
    if [ -L "$1/usr/sbin/enforcer" ]; then # of make install
        set -- "$1$(dirname "$(readlink "$1/usr/sbin/enforcer")")"/../lib/python3*/site-packages
    else
        set -- "$1/usr/lib/python3/dist-packages" "$1/usr/lib/mount-enforcer/lib/python3/site-packages"
    fi
    for modules; do
        [ -f "$modules/enforcer/__init__.py" ] || continue
        installed=$(sed -n 's/^__version__ = "\(.*\)"$/\1/p' "$modules/enforcer/__init__.py")
        case $installed in
        0.[0-5].*) ;;
        *) return 0 ;; # make install leaves the modules of an earlier Python behind
        esac
    done
    [ -n "${installed:-}" ] || return 0
    echo "mount-enforcer: this version cannot replace $installed while its gate is loaded" >&2
    echo "  hint: upgrade all nodes to 0.6.0 first (docs/upgrading.md of the new sources)" >&2
    exit 1
}
