# SPDX-License-Identifier: GPL-2.0-or-later
"""The known commands and options of LVM, and the parser of their command lines. No I/O.

This is an allow-list. It was compared with tools/args.h and tools/command-lines.in of LVM 2.03.16, 2.03.31 and 2.03.39.
An option is left out if it chooses volumes in another way than by name, or changes what all of them depend on.
``L/size=`` stands for ``-L`` and ``--size``, with a value.
"""

from __future__ import annotations

import getopt
import re
from collections.abc import Mapping, Sequence
from typing import NamedTuple

_ALWAYS = """commandprofile= config= d/debug devices= devicesfile= driverloaded= journal= lockopt= nohints profile=
    q/quiet t/test v/verbose y/yes"""
_CHANGE = "A/autobackup= reportformat="
_ACTIVATE = """a/activate= available= activationmode= f/force K/ignoreactivationskip ignorelockingfailure
    ignoremonitoring ignoreskippedcluster monitor= noudevsync P/partial poll= readonly refresh sysinit"""
_NOTES = "addtag= alloc= deltag= detachprofile metadataprofile= S/select= setautoactivation="
_KINDS = """alloc= H/cache cachedevice= cachemetadataformat= cachemode= cachepolicy= cachepool= cachesettings=
    cachesize= cachevol= c/chunksize= compression= corelog deduplication= discards= errorwhenfull= integritysettings=
    metadataprofile= mirrorlog= m/mirrors= n/name= noudevsync pooldatavdo= poolmetadatasize= poolmetadataspare=
    raidintegrity= raidintegrityblocksize= raidintegritymode= r/readahead= R/regionsize= k/setactivationskip=
    s/snapshot I/stripesize= T/thin thinpool= type= vdopool= vdosettings= V/virtualsize= virtualoriginsize=
    W/wipesignatures= Z/zero="""
_SHRINK = f"{_CHANGE} l/extents= f/force fs= fsmode= n/nofsck noudevsync r/resizefs L/size="
_GROW = f"{_SHRINK} alloc= nosync poolmetadatasize= i/stripes= I/stripesize= type="
_NEW_GROUP = "alloc= l/maxlogicalvolumes= p/maxphysicalvolumes= M/metadatatype= metadatacopies= vgmetadatacopies="
_NEW_DISK = "dataalignment= dataalignmentoffset= f/force labelsector= metadatasize= pvmetadatacopies= Z/zero="
_OF_VOLUME = """cachemode= cachepolicy= cachesettings= compression= deduplication= discards= errorwhenfull=
    integritysettings= j/major= maxrecoveryrate= minor= minrecoveryrate= p/permission= M/persistent= rebuild= resync
    syncaction= vdosettings= writebehind= writemostly= Z/zero="""
_OPTION_SPECS = {
    "lvchange": f"{_CHANGE} {_ACTIVATE} {_NOTES} {_OF_VOLUME} C/contiguous= r/readahead= k/setactivationskip=",
    "lvconvert": f"""{_KINDS} b/background f/force i/interval= merge mergemirrors mergesnapshot mergethin originname=
        poolmetadata= repair replace= splitcache splitmirrors= splitsnapshot startpoll stripes= swapmetadata
        trackchanges uncache usepolicies""",
    "lvcreate": f"""{_CHANGE} {_KINDS} a/activate= available= addtag= C/contiguous= l/extents= K/ignoreactivationskip
        ignoremonitoring j/major= maxrecoveryrate= minor= minrecoveryrate= monitor= nosync p/permission= M/persistent=
        setautoactivation= L/size= i/stripes= vdo""",
    "lvextend": f"{_GROW} m/mirrors= usepolicies",
    "lvpoll": "abort A/autobackup= handlemissingpvs i/interval= polloperation=",
    "lvreduce": _SHRINK,
    "lvremove": f"{_CHANGE} f/force nohistory noudevsync",
    "lvrename": f"{_CHANGE} noudevsync",
    "lvresize": _GROW,
    "pvchange": f"{_CHANGE} addtag= a/all x/allocatable= deltag= f/force metadataignore= S/select= u/uuid",
    "pvmove": f"{_CHANGE} abort alloc= atomic b/background i/interval= n/name= noudevsync",
    "pvresize": f"{_CHANGE} setphysicalvolumesize=",
    "vgcfgrestore": "f/file= force M/metadatatype=",
    "vgchange": f"""{_CHANGE} {_ACTIVATE} {_NOTES} autoactivation= lockstart lockstop l/logicalvolume=
        p/maxphysicalvolumes= metadatacopies= x/resizeable= resizable= vgmetadatacopies=""",
    "vgck": "reportformat= updatemetadata",
    "vgcreate": f"""{_CHANGE} {_NEW_GROUP} {_NEW_DISK} addtag= c/clustered= locktype= metadataprofile=
        s/physicalextentsize= setautoactivation= shared systemid=""",
    "vgextend": f"{_CHANGE} {_NEW_DISK} metadataignore= M/metadatatype= restoremissing",
    "vgimport": "a/all f/force reportformat= S/select=",
    "vgimportclone": "n/basevgname= i/import importdevices",
    "vgimportdevices": "a/all auto foreign reportformat= rootvg S/select=",
    "vgmerge": "A/autobackup= l/list poolmetadataspare=",
    "vgreduce": f"{_CHANGE} a/all f/force removemissing",
    "vgremove": "f/force noudevsync reportformat=",
    "vgrename": f"{_CHANGE} f/force",
    "vgsplit": f"{_NEW_GROUP} A/autobackup= n/name= poolmetadataspare=",
}


class NotUnderstood(Exception):
    """A command line is not understood.

    The message is the unknown part, or "" for the command itself.
    """


class LvmOption(NamedTuple):
    """One option of one command."""

    letter: str  # "" if it has only its long name
    name: str
    has_value: bool


class LvmArguments(NamedTuple):
    """The options and arguments of a command line that is fully understood."""

    options: Mapping[str, str]  # by long name; of one that is repeated, the last value
    arguments: Sequence[str]


def _parse_spec(written: str) -> tuple[LvmOption, ...]:
    found = re.findall(r"(?:(\w)/)?(\w+)(=?)", written)
    return tuple(LvmOption(letter, name, bool(value)) for letter, name, value in found)


KNOWN: Mapping[str, tuple[LvmOption, ...]] = {
    name: _parse_spec(f"{_ALWAYS} {own}") for name, own in _OPTION_SPECS.items()
}
# With these, lvchange changes how it is mapped.
REBUILDING = frozenset(option.name for option in _parse_spec(_OF_VOLUME))


def split(command: str, words: Sequence[str]) -> LvmArguments:
    """Split a command line as LVM's getopt_long(3) does. Raises NotUnderstood.

    LVM takes the hyphens out of long options, in its own memory. So /proc shows an empty word or a scrap after such an
    option, and its value may come out as an argument. Whoever reads a line must be safe with too many arguments.
    """
    if command not in KNOWN:
        raise NotUnderstood
    known = KNOWN[command]
    letters = "".join(each.letter + ":" * each.has_value for each in known if each.letter)
    try:
        found, arguments = getopt.gnu_getopt(
            [_without_hyphens(word) for word in words], letters, [each.name + "=" * each.has_value for each in known]
        )
    except getopt.GetoptError as error:
        raise NotUnderstood(("-" if len(error.opt) == 1 else "--") + error.opt) from None
    names = {f"-{each.letter}": each.name for each in known}
    options = {names.get(option, option[2:]): value for option, value in found}
    if re.search(r"\bdir\b", options.get("config", "")):  # devices/dir changes what a path names
        raise NotUnderstood("--config")
    if late := [word for word in arguments if word.startswith("-")]:  # after "--", or with POSIXLY_CORRECT
        raise NotUnderstood(late[0])
    return LvmArguments(options, [word for word in arguments if word])


def _without_hyphens(word: str) -> str:
    name, equals, value = word.partition("=")
    return f"--{name.replace('-', '')}{equals}{value}" if word.startswith("--") else word
