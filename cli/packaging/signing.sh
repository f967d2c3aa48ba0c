# shellcheck shell=bash
# The publisher's key and the checks of a release, for `sign` and `repository`.

fail() {
    echo "${0##*/}: $*" >&2
    exit 1
}

# Sets `fingerprint` to that of the one secret key that SIGNING_KEY names.
find_key() {
    local listing
    [ -n "${SIGNING_KEY:-}" ] || fail "set SIGNING_KEY to the fingerprint of the publisher's key"
    listing=$(gpg --batch --with-colons --list-secret-keys -- "$SIGNING_KEY") ||
        fail "gpg has no secret key $SIGNING_KEY. Import it, or set GNUPGHOME"
    [ "$(grep -c '^sec:' <<<"$listing")" = 1 ] || fail "$SIGNING_KEY matches several keys. Use a fingerprint"
    # The fields are the size (3), the algorithm (4) and the capabilities (12); capital letters are those that are usable today.
    awk -F: '$1 == "sec" && $12 !~ /S/ { exit 1 }' <<<"$listing" || fail "the key $SIGNING_KEY has expired, is revoked or cannot sign"
    awk -F: '$1 ~ /^(sec|ssb)$/ && $12 ~ /[sc]/ && ($4 != 1 || $3 < 2048) { exit 1 }' <<<"$listing" ||
        fail "the key $SIGNING_KEY is not RSA with 2048 bits or more, which the rpm of CentOS and RHEL 8 needs"
    fingerprint=$(awk -F: '$1 == "fpr" { print $10; exit }' <<<"$listing")
}

# export_key [--armor]: without revoked subkeys, because rpm cannot import a key that has one.
export_key() {
    gpg --batch --no-armor --export-options export-minimal --export-filter 'drop-subkey=revoked -t' "$@" --export "$fingerprint"
}

# gpg_sign ARGUMENT…
gpg_sign() {
    gpg --batch --yes --armor --no-textmode --digest-algo SHA256 --local-user "$fingerprint" "$@"
}

# checksums DIRECTORY: prints what its SHA256SUMS must contain.
checksums() {
    (cd "$1" && find . -mindepth 1 ! -path ./SHA256SUMS ! -path ./SHA256SUMS.asc -printf '%P\0' | LC_ALL=C sort -z | xargs -0 sha256sum --)
}

# check_files DIRECTORY: fails if a file of the release was changed, added or removed.
check_files() {
    [ -f "$1/SHA256SUMS" ] || fail "$1 has no SHA256SUMS. Name the directory that \`make dist\` has written"
    checksums "$1" | diff "$1/SHA256SUMS" - >&2 || fail "the files in $1 do not match its SHA256SUMS. Restore the release, or build it again"
}
