//! Normalises CPU architecture names. Kernels, compilers and images use different ones; Docker uses Go's.

/// Go's name for an architecture; an unknown name is returned unchanged.
pub fn to_go_architecture(name: &str) -> &str {
    match name {
        "x86_64" | "x86-64" => "amd64",
        "aarch64" => "arm64",
        "x86" | "i386" => "386",
        unmapped_name => unmapped_name,
    }
}

/// The architecture that this binary was built for, which is the host's.
pub fn host_architecture() -> &'static str {
    to_go_architecture(std::env::consts::ARCH)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn architecture_aliases_normalize_to_go_names() {
        assert_eq!(to_go_architecture("x86_64"), to_go_architecture("amd64"));
        assert_eq!(to_go_architecture("aarch64"), "arm64");
        assert_eq!(to_go_architecture("riscv64"), "riscv64");
        assert_eq!(host_architecture(), to_go_architecture(host_architecture()));
    }
}
