# cli/packaging/dist stages the files, and defines tree, skep_version, date and the payload's format.
Name: skep-docker
Version: %{skep_version}
Release: 1
Summary: The docker command and socket for skep
License: Apache-2.0
BuildArch: noarch
Group: System Environment/Base
AutoReqProv: no
Requires: skep
Conflicts: docker, docker-ce, docker-ce-cli, docker-cli, moby-engine, podman-docker

%description
Provides /usr/bin/docker and /var/run/docker.sock, so that scripts and tools
that were written for Docker use skep.

%install
cp -a %{tree}/. %{buildroot}

%posttrans
/usr/bin/skep system install --no-start

%postun
if [ "$1" = 0 ] && [ "$(readlink /run/docker.sock)" = /run/skep/docker.sock ]; then
    rm /run/docker.sock
fi

%files
/usr/bin/docker
/usr/lib/tmpfiles.d/skep-docker.conf
/usr/share/bash-completion/completions/docker
/usr/share/fish/vendor_completions.d/docker.fish
/usr/share/zsh/site-functions/_docker
/usr/share/man/man1/docker.1.gz

%changelog
* %{date} %{packager} - %{version}-1
- Release %{version}.
