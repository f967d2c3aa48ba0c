# cli/packaging/dist stages the files, and defines tree, skep_version, date and the payload's format.
Name: skep
Version: %{skep_version}
Release: 1
Summary: Daemonless container runtime and swarm orchestrator
License: Apache-2.0 AND LGPL-2.1-or-later AND MIT
Group: System Environment/Base
AutoReqProv: no
Recommends: ca-certificates
Recommends: gnupg2
Recommends: (container-selinux if selinux-policy)
Recommends: (policycoreutils-python-utils if selinux-policy)

%description
skep runs containers on one host without a daemon, and on many hosts as a
swarm. It has the commands of Docker Engine and Swarm mode, serves their API
and reads their Compose files.

%install
cp -a %{tree}/. %{buildroot}

%posttrans
# After the transaction, so that container-selinux is there if it is part of it.
/usr/bin/skep system install

%preun
# Never on an upgrade, which stops no container.
if [ "$1" = 0 ]; then
    /usr/bin/skep system uninstall --force
fi

%postun
if [ "$1" = 0 ] && [ -d /run/systemd/system ]; then
    systemctl daemon-reload || :
    # It refuses to be stopped while its file exists.
    systemctl stop skep.service 2>/dev/null || :
fi

%files
/usr/bin/skep
/usr/lib/modules-load.d/skep.conf
/usr/lib/sysctl.d/90-skep.conf
/usr/lib/systemd/network/00-skep.network
/usr/lib/systemd/system/skep*
/usr/share/bash-completion/completions/skep
/usr/share/fish/vendor_completions.d/skep.fish
/usr/share/zsh/site-functions/_skep
/usr/share/man/man1/skep*
/usr/share/skep
%dir /usr/share/doc/skep
%license /usr/share/doc/skep/LICENSE
%license /usr/share/doc/skep/THIRD-PARTY-NOTICES

%changelog
* %{date} %{packager} - %{version}-1
- Release %{version}.
