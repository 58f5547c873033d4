#!/bin/sh
# SPDX-License-Identifier: GPL-2.0-or-later
# make install: a virtual environment with the wheel in $PREFIX, units, shipped policy, manual pages. Nothing of the
# administrator's is overwritten, nothing is started. DESTDIR is for building a package; then nothing of the
# machine is touched.
set -eu

wheel=$1
here=$(cd "$(dirname "$0")/../.." && pwd)
root=${DESTDIR:-}

if [ -z "$root" ] && [ "$(id -u)" != 0 ]; then
    echo "install: run it as root" >&2
    exit 4
fi

if [ -f "$root/usr/sbin/enforcer" ] && [ ! -L "$root/usr/sbin/enforcer" ]; then
    echo "install: the package mount-enforcer is installed; upgrade it with make deb or make rpm, or remove it first" >&2
    exit 1
fi

# shellcheck source=tools/packaging/too-old.sh
. "$here/tools/packaging/too-old.sh"
refuse_too_old "$root"

# A virtual environment in /usr or /usr/local would take the place of the system's Python for everybody.
case $(realpath -ms -- "$PREFIX") in
/ | /usr) shared=yes ;;
*) shared=$([ -e "$root$PREFIX/pyvenv.cfg" ] || find "$root$PREFIX/" ! -type d -print -quit 2> /dev/null || true) ;;
esac
if [ -n "$shared" ] || [ "${PREFIX#/}" = "$PREFIX" ]; then
    echo "install: PREFIX must be the absolute path of a directory of its own, such as /opt/mount-enforcer" >&2
    exit 2
fi

umask 022
[ -z "$root" ] || root=$(mkdir -p "$root" && cd "$root" && pwd)
place=$root$PREFIX
echo "install: $place"
# what an interrupted run has left may have no pip yet, and the pip of an earlier Python may not run
if ! "$place/bin/python" -m pip --version > /dev/null 2>&1; then
    rm -rf "$place"/lib/python3*/site-packages/pip "$place"/lib/python3*/site-packages/pip-*
    find "$place/lib" -maxdepth 1 -name 'python3.*' -type l -delete 2> /dev/null || true
    "$PYTHON" -m venv "$place"
fi
"$place/bin/python" -m pip -q install ${root:+--no-compile} --disable-pip-version-check --upgrade --force-reinstall "$wheel"
# The wheel's manual would be a second one, and the alerts link to that in /usr/share/doc.
rm -rf "$place/share/doc/mount-enforcer"
rmdir "$place/share/doc" "$place/share" 2> /dev/null || true
DESTDIR="$root" "$here/tools/packaging/install-docs.sh"
if [ -z "$root" ]; then
    exec "$place/bin/python" -I -m enforcer.cli.main setup
fi
"$place/bin/python" -I -m enforcer.cli.main setup --root "$root" --prefix "$PREFIX"

# Nothing may name the place where it was built.
find "$place" \( -name __pycache__ -o -name direct_url.json \) -prune -exec rm -r {} +
"$PYTHON" -I - "$place" "$PREFIX" <<'END'
import pathlib, sys
built, final = sys.argv[1:]
for file in (pathlib.Path(built, "pyvenv.cfg"), *pathlib.Path(built, "bin").iterdir()):
    if file.is_file() and not file.is_symlink():
        file.write_bytes(file.read_bytes().replace(built.encode(), final.encode()))
END
