#!/bin/sh
# Installs or upgrades skep in /usr/local from a release's tarball, after verifying its signature and checksum.
set -eu

HOST_KEY=/etc/skep/release-key.asc

usage() {
    cat <<'END'
Usage: sh install.sh [--from DIRECTORY|URL] [--version VERSION] [--key FILE] [--docker] [--no-firewall] [--no-start]

  --from         where SHA256SUMS and the tarballs are (default: the directory of this script)
  --version      which version, if there are several
  --key          the OpenPGP public key that must have signed the release; it is saved for
                 later upgrades (default: /etc/skep/release-key.asc, if it exists)
  --docker       also provide the docker command and /var/run/docker.sock
  --no-firewall  do not open any port in firewalld or ufw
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
            if [ -z "$key" ]; then
                # Without a signature, only TLS vouches for the release. wget cannot refuse a redirect to plain HTTP.
                [ "${from%%:*}" = https ] || fail "$from is not encrypted: use https://, or pass the publisher's key with --key"
                command -v curl >/dev/null || fail "install curl, or pass the publisher's key with --key"
                curl --fail --silent --show-error --location --proto =https --connect-timeout 30 --output "$work/$1" "$from/$1"
            elif command -v curl >/dev/null; then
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

# Prints the public keys of a file without their armour, which gpgv does not read.
decode_key() {
    case $(od -An -tx1 -N1 "$1" | tr -d ' ') in
        98 | 99 | 9a | c6) cat "$1" ;;
        *)
            # A binary key after an armoured one would be skipped.
            [ "$(tr -cd '\000' <"$1" | wc -c)" -eq 0 ] || return
            ! grep -q 'PRIVATE KEY BLOCK' "$1" && tr -d '\r\t ' <"$1" | LC_ALL=C awk '
                /-----ENDPGP/ { inside = 0 }
                inside && !/:/ && !/^=/
                /-----BEGINPGPPUBLICKEYBLOCK-----/ { inside = 1 }' | base64 -d
            ;;
    esac
}

# Fails for malformed packets (RFC 4880, 4.2). Prints a line for each repeated key (tag 6), and for each revocation (tag 2, type 32)
# that does not directly follow its key.
find_appended_updates() {
    od -An -v -tu1 "$1" | awk '
        function number(count, sum) { while (count-- > 0) sum = sum * 256 + bytes[at++]; return sum }
        { for (i = 1; i <= NF; i++) bytes[total++] = $i }
        END {
            for (at = 0; at < total; at += size) {
                header = number(1)
                if (header >= 192) {
                    tag = header % 64; size = number(1)
                    if (size == 255) size = number(4)
                    else if (size >= 224) exit 1
                    else if (size >= 192) size = (size - 192) * 256 + number(1) + 192
                } else if (header >= 128 && header % 4 != 3) {
                    tag = int(header / 4) % 16; size = number(header % 4 == 2 ? 4 : header % 4 + 1)
                } else exit 1
                if (at + size > total) exit 1
                if (tag == 6) {
                    body = ""
                    for (i = 0; i < size; i++) body = body " " bytes[at + i]
                    if (keys[body]++) print "key"
                }
                if (tag == 2 && bytes[at + 1] == 32 && !follows_key) print "revocation"
                if (tag != 2 && tag != 12) follows_key = (tag == 6)
            }
        }'
}

refuse_signature() {
    fail "cannot verify the signature $from/SHA256SUMS.asc with the key $key: $*; nothing was changed"
}

verify_signature() {
    cat -- "$key" >"$work/key" || fail "cannot read the release key $key"
    if ! decode_key "$work/key" >"$work/keyring.gpg" || [ ! -s "$work/keyring.gpg" ] ||
        ! updates=$(find_appended_updates "$work/keyring.gpg"); then
        fail "$key is not an OpenPGP public key: use the output of 'gpg --armor --export'"
    fi
    [ -z "$updates" ] ||
        fail "$key has a second copy of a key or a separate revocation, which gpgv would ignore: keep only the newest export of each key"
    command -v gpgv >/dev/null || refuse_signature "cannot run gpgv. Install the package gpgv or gnupg2"
    (fetch SHA256SUMS.asc) || refuse_signature "it is missing. Download the signature with the release"
    code=0
    gpgv --homedir "$work" --keyring "$work/keyring.gpg" --weak-digest SHA1 --status-fd 1 \
        "$work/SHA256SUMS.asc" "$work/SHA256SUMS" >"$work/status" 2>"$work/errors" || code=$?
    # gpgv exits with 0 for some of these.
    case "$code $(cut -d' ' -f2 "$work/status" | tr '\n' ' ')" in
        *' BADSIG '*) reason='the checksums were changed after they were signed' ;;
        *' REVKEYSIG '*) reason='the key is revoked' ;;
        *' EXPKEYSIG '*) reason='the key has expired' ;;
        *' EXPSIG '*) reason='the signature has expired' ;;
        *' NO_PUBKEY '*) reason='it was made with another key' ;;
        0*' GOODSIG '*'VALIDSIG '*) return ;;
        *) refuse_signature "$(cat "$work/errors")" ;;
    esac
    refuse_signature "$reason. Get the release and the key from the publisher"
}

require_runnable() {
    error=$(LC_ALL=C timeout -s KILL 60 "$work/bin/skep" --version 2>&1) && return
    case $error in
        *'Operation not permitted'*) error="$error. If fapolicyd is active, it allows only programs from rpms: install the rpm" ;;
    esac
    fail "the binary in $tarball does not run on this machine ($architecture)${error:+: $error}"
}

save_key() {
    [ -d "${HOST_KEY%/*}" ] || mkdir -m 755 "${HOST_KEY%/*}" || return
    install -m 644 "$work/key" "$HOST_KEY.new" && sync "$HOST_KEY.new" && mv -f "$HOST_KEY.new" "$HOST_KEY"
}

main() {
    from=$(dirname -- "$0") version='' flags='' key=''
    if [ -e "$HOST_KEY" ] || [ -L "$HOST_KEY" ]; then key=$HOST_KEY; fi
    while [ $# -gt 0 ]; do
        case $1 in
            --from) from=${2:?--from needs a value} && shift ;;
            --version) version=${2:?--version needs a value} && shift ;;
            --key) key=${2:?--key needs a value} && shift ;;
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
    if [ -n "$key" ]; then
        verify_signature
    else
        echo "WARNING: the release's signature was not verified: pass the publisher's key with --key, or save it as $HOST_KEY" >&2
    fi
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
    require_runnable
    # First, because an installation that fails late leaves skep installed.
    if [ -n "$key" ] && [ "$key" != "$HOST_KEY" ]; then
        save_key || fail "cannot save the key as $HOST_KEY; nothing was installed"
        echo "Saved the key as $HOST_KEY: later releases must be signed with it."
    fi
    # shellcheck disable=SC2086 # Each flag is a word.
    "$work/bin/skep" system install $flags
}

# Last, so that a truncated download of this script does nothing.
main "$@"
