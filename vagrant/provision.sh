#!/usr/bin/env bash
# Turns firewalld on and installs skep's rpm on a CentOS 8 machine. The package runs `skep system install`, which prepares the host.
#
# Run as root; it can be repeated. SKEP_RPM names the package.
set -euo pipefail

# CentOS 8 is at its end of life: what is left of it is kept at vault.centos.org.
for file in /etc/yum.repos.d/CentOS-*.repo; do
    [ -e "$file" ] || continue
    sed -i -E \
        -e 's|^mirrorlist=|#mirrorlist=|' \
        -e 's|^#? *baseurl=https?://mirror\.centos\.org|baseurl=https://vault.centos.org|' \
        "$file"
done

# skep runs without these, so an unreachable repository must not hold up its installation.
try_to_install() {
    rpm --query --quiet --whatprovides "$@" ||
        timeout 300 dnf install -q -y --setopt=retries=2 --setopt=timeout=20 --setopt='*.skip_if_unavailable=true' "$@"
}
try_to_install container-selinux policycoreutils-python-utils ||
    echo "provision: container-selinux was not installed, so SELinux will not confine containers" >&2
try_to_install iproute ipvsadm nftables tcpdump bind-utils curl bash-completion ||
    echo "provision: the tools for looking at networks were not installed" >&2

# A CentOS server runs firewalld, but the Vagrant box has it turned off.
if try_to_install firewalld; then
    systemctl enable --now firewalld
else
    echo "provision: firewalld was not installed, so this machine has no firewall" >&2
fi

rpm --upgrade --oldpackage --replacefiles --replacepkgs "${SKEP_RPM:-/tmp/skep/skep.rpm}"

# The last address, because Vagrant's first is the same on every machine. So are those of containers' bridges.
address=$(ip -4 -o address show scope global | awk -F '[ /]+' '$2 !~ /^(skep|docker|br-[0-9a-f]+$)/ { last = $4 } END { print last }')
skep --version
echo "ready: skep swarm init --advertise-addr $address"
