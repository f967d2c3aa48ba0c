# Turns the linked crates into a CycloneDX 1.5 document. It has no serial number, which would differ from build to build.

def reference: "\(.name)@\(.version)";

def library($name; $version; $licence):
    {type: "library", "bom-ref": "\($name)@\($version)", name: $name, version: $version}
    # Older crates separate alternatives with a slash.
    + if $licence then {licenses: [{expression: ($licence | gsub(" */ *"; " OR "))}]} else {} end;

# Debian files its advisories under the source package.
def debian_purl($source):
    "pkg:deb/\($distribution | split("-")[0])/\($source)@\(.version | @uri)?arch=source&distro=\($distribution)";

def system_libraries: [
    (library("glibc"; $libc; "LGPL-2.1-or-later") | .purl = debian_purl("glibc")),
    (library("libgcc"; $gcc; "GPL-3.0-or-later WITH GCC-exception-3.1") | .purl = debian_purl("gcc-\($gcc | split(".")[0])")),
    (library("rust-std"; $rustc; "MIT OR Apache-2.0") | .purl = "pkg:github/rust-lang/rust@\(.version)")
];

# A C library that a crate carries. The C code of ring and blake3 has no version other than the crate's.
def bundled_c:
    select(.name == "zstd-sys") | library("libzstd"; .version | split("+zstd.")[1] // error("zstd-sys does not name its zstd"); "BSD-3-Clause")
    | .purl = "pkg:github/facebook/zstd@v\(.version)";

# The npm packages that the dashboard embeds. Each hash is that of the package's archive.
def bundled_javascript:
    select(.name == "skep-dashboard") | $npm | split("\n")[] | capture("(?<name>.+) (?<version>.+) (?<license>.+) (?<sha512>.+)")
    | library(.name; .version; .license)
    + {purl: "pkg:npm/\(.name | sub("@"; "%40"))@\(.version | @uri)", hashes: [{alg: "SHA-512", content: .sha512}]};

def bundled: bundled_c, bundled_javascript;

def checksums:
    [$lock | split("[[package]]")[]
        | capture("name = \"(?<name>.*)\"\nversion = \"(?<version>.*)\"\nsource = .*\nchecksum = \"(?<sum>.*)\"") | {(reference): .sum}] | add;

def crate($checksums):
    library(.name; .version; .license)
    + if .source then {purl: "pkg:cargo/\(.name)@\(.version | @uri)", hashes: [{alg: "SHA-256", content: $checksums[reference]}]} else {} end;

checksums as $checksums | {
    bomFormat: "CycloneDX",
    specVersion: "1.5",
    version: 1,
    metadata: {
        timestamp: ($epoch | tonumber | todate),
        component: (library("skep"; $version; "Apache-2.0") + {type: "application", hashes: [{alg: "SHA-256", content: $sha256}]}),
        tools: {components: [$tools | split("\n")[] | split(" ") | {type: "application", name: .[0], version: .[1]}]},
        properties: [
            {ARCHES: $architecture, MAINTAINER: $maintainer, SKEP_COMMIT: $commit, SOURCE_DATE_EPOCH: $epoch}
            | to_entries[] | {name: "skep:build:\(.key)", value}
        ]
    },
    components: (system_libraries + map(crate($checksums), bundled)),
    dependencies: (
        [{ref: "skep@\($version)", dependsOn: (map(select(.name == "skep-cli")) + system_libraries | map(reference))}]
        + map({ref: reference, dependsOn: (.uses + [bundled | reference])})
    )
}
