# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the boot loader, and the commands that add bpf to the kernel's security modules.

It only reads.

The commands change the settings from which the entries of later kernels are made, and then today's entries.
"""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from enforcer.linux import distribution, kernel_cmdline
from enforcer.linux.distribution import ROOT, read_text_or_empty
from enforcer.linux.kernel_cmdline import has_bpf, read_cmdline

_LOADER_INFO = "sys/firmware/efi/efivars/LoaderInfo-4a67b082-0a4c-41cf-b6c7-440b29bb8c4f"
_PARTITIONS = ("efi", "boot", "boot/efi")  # where the Boot Loader Specification has its entries
_OTHER_TOOLS = ("run/ostree-booted", "etc/kernelstub")  # they regenerate the entries from settings of their own
_REFIND = "boot/refind_linux.conf"
_NOT_COPIED = ("BOOT_IMAGE=", "initrd=", "lsm=", "enforcer=", "systemd.machine_id=")  # the tools add the last one
_RESCUE = re.compile(
    r"single|[1sS]|-b|recovery|init=.*sh|rd\.break.*|((rd\.)?systemd\.unit=|rd\.)?(emergency|rescue).*"
)
_CHOOSES_MODULES = ("lsm=", "security=", "apparmor=", "selinux=")


@dataclass(frozen=True, slots=True)
class BootOptionChange:
    """The steps that set the boot option on one machine."""

    option: str
    loader: str = ""
    commands: tuple[str, ...] = ()  # for a shell of root, in this order
    is_set: bool = False  # a command that remains is one of which nobody can tell whether it has run
    obstacle: str = ""  # the remedy, if no command helps

    @property
    def remedy(self) -> str:
        """One sentence for an administrator."""
        if self.obstacle:
            return self.obstacle
        if self.is_set:
            unless = f", if {self.commands[0]} has run since" if self.commands else ""
            return f"the boot option is set for {self.loader}, and only a reboot is missing{unless}"
        how = f"enforcer setup --boot-option adds it for {self.loader}"
        return f"add {self.option} to the kernel command line and reboot; {how}"


def plan_change(active: str, top: Path = ROOT) -> BootOptionChange:
    """Plan the change for the system below ``top``.

    Its kernel has the ``active`` modules, and not bpf.
    """
    option = "lsm=" + ",".join([*re.findall(r"\w+", active), "bpf"])
    if has_bpf(read_text_or_empty(top / "proc/cmdline")):
        why = "the kernel command line names bpf already, so boot a kernel built with CONFIG_BPF_LSM"
        return BootOptionChange(option, obstacle=why)
    try:
        system = _BootSystem(top, option)
        found = system.plan_change()
        if not found.is_set and (typed := system.one_time_module_option()):
            advice = "ask again after a usual boot"
            return BootOptionChange(
                option, obstacle=f"{typed} is in no boot entry, so this boot may lack a module; {advice}"
            )
        if not all(command.isprintable() for command in found.commands):
            raise kernel_cmdline.ManualChangeNeeded(
                f"the files of {found.loader} have names or options that cannot be printed"
            )
    except kernel_cmdline.ManualChangeNeeded as why:
        return BootOptionChange(option, obstacle=f"add {option} to the kernel command line by hand and reboot: {why}")
    return found


class _BootSystem:
    def __init__(self, top: Path, option: str) -> None:
        self._root, self._option = top, option
        self._cmdline = top / "etc/kernel/cmdline"
        self._booted = read_text_or_empty(top / "proc/cmdline").split()

    def plan_change(self) -> BootOptionChange:
        """Detect the boot loader and plan the change for it. Raises ManualChangeNeeded."""
        top = self._root
        if any(_exists(top / mark) for mark in _OTHER_TOOLS):
            raise kernel_cmdline.ManualChangeNeeded("ostree or kernelstub writes the boot entries")
        if self._is_refind():
            raise kernel_cmdline.ManualChangeNeeded(f"rEFInd takes the options from {top / _REFIND}")
        if read_cmdline(top / "etc/kernel/proxmox-boot-uuids"):
            return self._plan_proxmox()
        suse = distribution.read_variables(top / "etc/sysconfig/bootloader").get("LOADER_TYPE")
        if self._find_program("sdbootutil") and (suse in ("systemd-boot", "grub2-bls") or self._is_systemd_boot()):
            # Old snapshots keep their entries, so not all of them change.
            done = any(has_bpf(read_cmdline(entry, "options")) for entry in self._entries())
            return self._plan_with_cmdline("sdbootutil", ["sdbootutil update-all-entries"], done=done)
        if self._is_systemd_boot():
            return self._plan_systemd_boot()
        by_entries = distribution.read_variables(top / "etc/default/grub").get("GRUB_ENABLE_BLSCFG")
        if self._find_program("grubby") and by_entries != "false":
            return self._plan_grubby()
        if by_entries == "true" and distribution.read(top).family == "fedora":  # grub2-mkconfig would not reach them
            raise kernel_cmdline.ManualChangeNeeded("grubby is missing; dnf install grubby, and ask again")
        return self._plan_grub()

    def _find_program(self, program: str) -> Path | None:
        """Find a program in the system directories, because a user's $PATH may lack sbin."""
        places = (self._root / directory / program for directory in ("usr/sbin", "usr/bin", "sbin", "bin"))
        return next((place for place in places if _exists(place)), None)

    def _files(self, directory: str, mask: str) -> list[Path]:
        """List the files that a shell would find, without empty or unreadable ones."""
        try:
            found = sorted((self._root / directory).glob(mask))
        except OSError:
            return []
        return [path for path in found if not path.name.startswith(".") and read_text_or_empty(path)]

    def one_time_module_option(self) -> str:
        """Return an option that changes the security modules for this boot only, or "".

        The new list would make that choice permanent.
        """
        if not (choices := [word for word in self._booted if word.startswith(_CHOOSES_MODULES)]):
            return ""
        settings = [self._cmdline, self._root / "usr/lib/kernel/cmdline", self._root / "etc/default/grub"]
        menus = self._files("boot", "grub*/grub.cfg") + self._files("boot", "grub*/grubenv")
        files = (*settings, *self._files("etc/default/grub.d", "*.cfg"), *menus, *self._entries())
        stored = " ".join(read_cmdline(file).replace('"', "") for file in files)
        known = (word for word in choices if re.search(rf"(?<![\w.]){re.escape(word)}(?![\w,])", stored))
        return min(set(choices) - set(known), default="")

    def _is_refind(self) -> bool:
        """Return True if rEFInd has booted this kernel.

        It passes the initrd as systemd-boot does, but does not name itself.
        """
        by_another = read_text_or_empty(self._root / _LOADER_INFO) or any(
            word.startswith("BOOT_IMAGE=") for word in self._booted
        )
        return not by_another and _exists(self._root / _REFIND)

    def _is_systemd_boot(self) -> bool:
        """Return True if systemd-boot has booted this kernel.

        The loader is asked first, because the files of another one are often left over.
        """
        if loader_info := read_text_or_empty(self._root / _LOADER_INFO).replace("\0", ""):
            return "systemd-boot" in loader_info
        if any(word.startswith("BOOT_IMAGE=") for word in self._booted):  # GRUB adds it
            return False
        return any(word.startswith("initrd=\\") for word in self._booted) or any(
            _exists(self._root / place / "loader/loader.conf") for place in _PARTITIONS
        )

    def _entries(self) -> list[Path]:
        found = (entry for place in _PARTITIONS for entry in self._files(f"{place}/loader/entries", "*.conf"))
        return [entry for entry in found if read_cmdline(entry, "options")]

    def _plan_proxmox(self) -> BootOptionChange:
        """Plan the change for proxmox-boot-tool, whose entries lie on unmounted partitions."""
        refresh = ("proxmox-boot-tool refresh",)
        if self._is_systemd_boot():
            name = "proxmox-boot-tool with systemd-boot"
            is_set = has_bpf(next(iter(kernel_cmdline.read_lines(self._cmdline).values()), ""))
            edits = [self._cmdline_command()]
        else:
            name, files = "proxmox-boot-tool with GRUB", self._grub_files(drop_ins=True)
            is_set = has_bpf(kernel_cmdline.read_grub_cmdline(files))
            edits = [] if is_set else list(kernel_cmdline.grub_commands(files, self._option))
        return BootOptionChange(self._option, name, refresh if is_set else (*edits, *refresh), is_set)

    def _plan_grubby(self) -> BootOptionChange:
        """Plan the change for grubby.

        A later kernel gets the options of /etc/kernel/cmdline if that exists, which older grubby leaves alone.
        """
        update, done = f"grubby --update-kernel=ALL --args={self._option}", _all_have_bpf(self._entries())
        if read_cmdline(self._cmdline):
            return self._plan_with_cmdline("grubby", [update], done=done)
        return BootOptionChange(self._option, "grubby", () if done else (update,), done)

    def _own_entries(self) -> list[Path]:
        """List this system's boot entries, without those of another system on the partition."""
        tokens = [
            read_text_or_empty(self._root / name).strip() for name in ("etc/machine-id", "etc/kernel/entry-token")
        ]
        prefixes = tuple(f"{token}-" for token in tokens if token)
        roots = {word for word in self._booted if word.startswith("root=")}
        return [
            entry
            for entry in self._entries()
            if entry.name.startswith(prefixes) or roots & set(read_cmdline(entry, "options").replace('"', "").split())
        ]

    def _plan_systemd_boot(self) -> BootOptionChange:
        own = self._own_entries()
        edits = [kernel_cmdline.set_option_command(entry, self._option, "options") for entry in own]
        if own:
            return self._plan_with_cmdline("systemd-boot", edits, done=_all_have_bpf(own))
        # A unified kernel image holds its command line, so it must be made again.
        if not (again := tuple(self._kernel_install_commands())):
            raise kernel_cmdline.ManualChangeNeeded("no entry of systemd-boot and no kernel was found")
        if has_bpf(read_cmdline(self._cmdline)):
            return BootOptionChange(self._option, "systemd-boot", (" && ".join(again),), is_set=True)
        return BootOptionChange(self._option, "systemd-boot", (self._cmdline_command(), *again))

    def _kernel_install_commands(self) -> Iterator[str]:
        images = {path.name.removeprefix("vmlinuz-"): path for path in self._root.glob("boot/vmlinuz-[0-9]*")}
        images |= {path.parent.name: path for path in self._root.glob("usr/lib/modules/*/vmlinuz")}
        for version, image in sorted(images.items()):
            initrd = self._root / f"boot/initrd.img-{version}"
            yield shlex.join(["kernel-install", "add", version, str(image), *[str(initrd)] * _exists(initrd)])

    def _plan_with_cmdline(self, name: str, refresh: list[str], *, done: bool) -> BootOptionChange:
        if done and has_bpf(read_cmdline(self._cmdline)):
            return BootOptionChange(self._option, name, is_set=True)
        return BootOptionChange(self._option, name, (self._cmdline_command(), *refresh))

    def _cmdline_command(self) -> str:
        """Return the command that sets the option in /etc/kernel/cmdline.

        A new file gets the options of the stored entries too, because the option alone would not boot.
        """
        if read_cmdline(self._cmdline):
            return kernel_cmdline.set_option_command(self._cmdline, self._option)
        if _exists(self._cmdline) and not os.access(self._cmdline, os.R_OK):
            raise kernel_cmdline.ManualChangeNeeded(f"only root may read {self._cmdline}")
        words = read_cmdline(self._root / "usr/lib/kernel/cmdline").split() or self._persistent_options()
        if not (kept := [word for word in words if not word.startswith(_NOT_COPIED)]):
            why = f"write the options of every boot to {self._cmdline}, and ask again"
            raise kernel_cmdline.ManualChangeNeeded(
                f"no boot entry tells which options were typed for this boot only; {why}"
            )
        kept.insert([*kept, "--"].index("--"), self._option)
        return kernel_cmdline.create_file_command(self._cmdline, " ".join(kept))

    def _persistent_options(self) -> list[str]:
        """Return the options of the stored entry that is most like this boot, or none.

        /proc/cmdline does not show what was typed for one boot. This boot may also have come from an entry for rescue.
        """
        stored = [read_cmdline(entry, "options").split() for entry in self._own_entries()]
        stored = [[word for word in words if not word.startswith(_NOT_COPIED)] for words in stored]
        usual = [words for words in stored if not any(map(_RESCUE.fullmatch, words))]
        return min(usual, key=lambda words: len(set(words) ^ set(self._booted)), default=[])

    def _plan_grub(self) -> BootOptionChange:
        for name in ("grub2", "grub"):
            program, menu = self._find_program(f"{name}-mkconfig"), self._root / "boot" / name / "grub.cfg"
            update_grub = name == "grub" and self._find_program("update-grub")
            if not (program or update_grub) or not _exists(menu.parent):
                continue
            files = self._grub_files(
                drop_ins=bool(update_grub or (program and "default/grub.d" in read_text_or_empty(program)))
            )
            first = next(iter(kernel_cmdline.read_lines(menu, "linux(?:efi|16)?").values()), "")
            if has_bpf(first) and has_bpf(kernel_cmdline.read_grub_cmdline(files)):
                return BootOptionChange(self._option, "GRUB", is_set=True)
            refresh = "update-grub" if update_grub else shlex.join([f"{name}-mkconfig", "-o", str(menu)])
            return BootOptionChange(self._option, "GRUB", (*kernel_cmdline.grub_commands(files, self._option), refresh))
        raise kernel_cmdline.ManualChangeNeeded("neither GRUB nor systemd-boot was found")

    def _grub_files(self, *, drop_ins: bool) -> list[Path]:
        """List GRUB's settings in the order in which it reads them.

        Only Debian's GRUB and some others read drop-ins.
        """
        main = self._root / "etc/default/grub"
        if _exists(main) and not os.access(main, os.R_OK):
            raise kernel_cmdline.ManualChangeNeeded(f"only root may read {main}")
        if not drop_ins:
            return [main]
        ours = self._root / "etc/default/grub.d/zz-mount-enforcer.cfg"
        return [main, *sorted({ours, *self._files("etc/default/grub.d", "*.cfg")})]


def _all_have_bpf(entries: list[Path]) -> bool:
    return bool(entries) and all(has_bpf(read_cmdline(entry, "options")) for entry in entries)


def _exists(path: Path) -> bool:
    """Check that a path exists, without raising.

    Path.exists raises below a directory that only root may enter, as /boot often is.
    """
    return os.access(path, os.F_OK)
