#!/bin/sh
# Installs or upgrades skep in /usr/local from a release's tarball, after verifying its checksum.
set -eu

usage() {
    cat <<'END'
Usage: sh install.sh [--from DIRECTORY|URL] [--version VERSION] [--docker] [--no-firewall] [--no-start]

  --from         where SHA256SUMS and the tarballs are (default: the directory of this script)
  --version      which version, if there are several
  --docker       also provide the docker command and /var/run/docker.sock
  --no-firewall  do not open the swarm's ports in firewalld or ufw
  --no-start     do not start or restart any service
END
}

fail() {
    echo "install.sh: $*" >&2
    exit 1
}

# fetch NAME: copies a file of the release into the working directory.
fetch() {
    case $from in
        http://* | https://*)
            if command -v curl >/dev/null; then
                curl --fail --silent --show-error --location --connect-timeout 30 --output "$work/$1" "$from/$1"
            elif command -v wget >/dev/null; then
                wget -q -T 30 -O "$work/$1" "$from/$1"
            else
                fail "install curl or wget, or download the release and name its directory with --from"
            fi || fail "cannot download $from/$1 to /usr/local ($(df -Pk "$work" | awk 'END { print $4 }') KiB free); nothing was changed"
            ;;
        *) cp -- "${from#file://}/$1" "$work/$1" || fail "cannot copy $from/$1: name the release's directory or URL with --from" ;;
    esac
}

main() {
    from=$(dirname -- "$0") version='' flags=''
    while [ $# -gt 0 ]; do
        case $1 in
            --from) from=${2:?--from needs a value} && shift ;;
            --version) version=${2:?--version needs a value} && shift ;;
            --docker | --no-firewall | --no-start) flags="$flags $1" ;;
            -h | --help) usage && exit ;;
            *) usage >&2 && fail "unknown argument $1" ;;
        esac
        shift
    done
    from=${from%/}
    [ "$(id -u)" = 0 ] || fail "run this as root"

    # Not /tmp, which is often mounted noexec.
    work=$(mktemp -d /usr/local/.skep-install.XXXXXX)
    trap 'rm -rf "$work"' EXIT
    trap 'exit 1' HUP INT TERM

    fetch SHA256SUMS
    architecture=$(uname -m)
    # Without carriage returns and a byte order mark, which editors add.
    found=$(tr -d '\r\357\273\277' <"$work/SHA256SUMS" | awk -v suffix="-linux-$architecture.tar.gz" -v version="$version" '
        { sub(/^\*/, "", $2); sub(/^\.\//, "", $2); middle = substr($2, 6, length($2) - 5 - length(suffix)) }
        $2 == "skep-" middle suffix && middle !~ /\// && (version == "" || middle == version) { print tolower($1), $2 }')
    [ -n "$found" ] || fail "$from/SHA256SUMS lists no tarball for $architecture${version:+ and version $version}"
    [ "$(echo "$found" | wc -l)" = 1 ] || fail "$from/SHA256SUMS lists several versions: choose one with --version"
    expected=${found% *} tarball=${found#* }

    fetch "$tarball"
    actual=$(sha256sum <"$work/$tarball" | cut -d' ' -f1)
    [ "$actual" = "$expected" ] || fail "wrong checksum: $tarball has $actual, but SHA256SUMS lists $expected. Download it again"
    tar -xzf "$work/$tarball" -C "$work" --strip-components=1 --no-same-owner || fail "cannot unpack $tarball; nothing was changed"
    rm "$work/$tarball"
    "$work/bin/skep" --version >/dev/null 2>&1 || fail "the binary in $tarball does not run on this machine ($architecture)"
    # shellcheck disable=SC2086 # Each flag is a word.
    "$work/bin/skep" system install $flags
}

# Last, so that a truncated download of this script does nothing.
main "$@"
