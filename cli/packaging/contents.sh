# shellcheck shell=bash
# What the binary consists of, for `notices` and `sbom`. The working directory is the root of the source.

# libc_package ARCH: the Debian package of the C library.
libc_package() {
    if [ "$1" = "$(uname -m)" ]; then echo libc6; else echo libc6-arm64-cross; fi
}

# package_version NAME: of a Debian package that is installed, or that .ci/deps has unpacked.
package_version() {
    local installed
    installed=$(dpkg-query --show --showformat='${Version}\n' "$1" 2>/dev/null | sort -u | tail -n 1) || true
    if [ -n "$installed" ]; then
        echo "$installed"
    else
        zcat "/usr/share/doc/$1/changelog.Debian.gz" | sed -n '1s/.*(\(.*\)).*/\1/p'
    fi
}

# linked_crates ARCH: a JSON array of cargo's metadata for the crates in the binary. `uses` lists each one's dependencies.
linked_crates() {
    local triple=$1-unknown-linux-gnu
    # Only `cargo tree` resolves the features for one package, and leaves out macros.
    {
        cargo tree --locked --color never -p skep-cli --target "$triple" --edges normal,no-proc-macro --prefix depth --format ' {p}' | jq -Rs . &&
            cargo metadata --locked --format-version 1 --filter-platform "$triple"
    } | jq -s '
        (reduce (.[0] | split("\n")[] | select(. != "") | split(" ")) as [$level, $name, $version] ({parents: [], uses: {}};
            ($level | tonumber) as $depth | "\($name)@\($version[1:])" as $crate
            | .parents[$depth] = $crate | .uses[$crate] += []
            | if $depth > 0 then .uses[.parents[$depth - 1]] += [$crate] else . end
        ) | .uses) as $uses
        | [.[1].packages[] | .uses = ($uses["\(.name)@\(.version)"] // empty | unique)] | sort_by(.name, .version)'
}
