# SPDX-License-Identifier: GPL-2.0-or-later
# "python3 -m tools.packaging rpm" lays the files out, and defines tree, our_version and our_prefix.
# No macro of a distribution is used, so any system builds the package for any other.
# The kernel programs are an ELF file for BPF, which the tools for native code must leave alone.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global our_python %{our_prefix}/bin/python3
%global our_modules %{our_prefix}/lib/python3/site-packages

Name:           mount-enforcer
Version:        %{our_version}
Release:        1%{?dist}
Summary:        Asks the cluster before a shared disk is mounted
License:        GPL-2.0-or-later AND MIT AND BSD-2-Clause AND Unlicense
AutoReqProv:    no
Provides:       @BUNDLED@
# Red Hat writes python3.12, and SUSE python312. python(abi) would not do: SUSE's python312-base has it, but no sqlite3.
Requires:       (python3 >= 3.11 or python3.12 or python3.11 or python3.13 or python3.14 or python3.15 or python313 or python311 or python312 or python314 or python315)
Requires:       (python311 if python311-base), (python312 if python312-base), (python313 if python313-base), (python314 if python314-base), (python315 if python315-base)
Requires:       libbpf.so.1()(64bit), findutils, grep, sed, systemd, util-linux
Recommends:     e2fsprogs, kmod, logrotate
# Only "enforcer witness" needs BCC.
Suggests:       python3-bcc, sanlock

%description
An eBPF program makes every mount of a shared disk wait while a daemon asks a
lease store whether this node may use the disk. It needs Linux 6.12 or newer.

%install
cp -a %{tree}/. %{buildroot}
mv %{buildroot}/usr/share/zsh/vendor-completions %{buildroot}/usr/share/zsh/site-functions

%pre
# @CHART@
# @TOO_OLD@
refuse_too_old ""

%posttrans
# rpm does not own the bytecode, so that of an earlier version stays, and with it the directories of its packages.
find %{our_modules} -name __pycache__ -prune -exec rm -rf {} +
find %{our_modules} -type d -empty -delete
%{our_python} -I -m compileall -q %{our_modules}
%{our_python} -I -m enforcer.install.package configure || exit 1
%{our_python} -I -m enforcer.install.package reboot-notice || :

%preun
if [ "$1" = 0 ]; then
    %{our_python} -I -m enforcer.install.package remove || exit 1
    find %{our_modules} -name __pycache__ -prune -exec rm -rf {} +
fi

%postun
systemctl daemon-reload || :
# @DOWNGRADE@
if [ "$1" = 0 ]; then
    # These would stay active until the next boot. Their files are gone, so the stop runs no command.
    systemctl stop enforcer-drain.service enforcer-hold.service enforcer-lock-space.service enforcer-unlabel.service 2> /dev/null || :
    systemctl stop enforcer-unseal.service enforcer-seal-check.path 'enforcer-await@*.service' 2> /dev/null || :
    systemctl reset-failed enforcerd.service 'enforcer-*.service' 2> /dev/null || :
elif next=$(%{our_python} -I -c 'import enforcer; print(enforcer.__version__)'); then
    warn_of_downgrade "$next"
fi

%files
%dir /etc/enforcer
%dir /etc/enforcer/policy.d
%config(noreplace) /etc/logrotate.d/mount-enforcer
/usr/sbin/enforcer*
/usr/sbin/fence_enforcer
/usr/lib/dracut/modules.d/90enforcer-hold
/usr/lib/enforcer
/usr/lib/ocf/resource.d/enforcer
%{our_prefix}
/usr/lib/systemd/system/*
/usr/lib/systemd/system-generators/*
/usr/lib/sysusers.d/*
/usr/lib/tmpfiles.d/*
/usr/lib/udev/rules.d/*
/usr/share/initramfs-tools/hooks/enforcer-hold
/usr/share/initramfs-tools/scripts/*/enforcer-hold
/usr/share/bash-completion/completions/*
/usr/share/fish/vendor_completions.d/*
/usr/share/zsh/site-functions/*
/usr/share/man/man*/*
/usr/share/mount-enforcer
%doc /usr/share/doc/mount-enforcer
