//! What LLD says of a program that it has linked (`-Map`).

/// A function that has a section to itself.
pub(crate) struct Function {
    pub(crate) address: u64,
    pub(crate) bytes: u64,
    /// The crate with which it was compiled.
    pub(crate) unit: String,
    /// Of its section, behind `.text.` and without the hash at its end: the same in the next build, and for all of its instances.
    pub(crate) name: String,
}

/// Those that cargo has compiled. The standard library's and C's lie side by side anyway.
pub(crate) fn functions(map: &str) -> Vec<Function> {
    map.lines().filter_map(function).collect()
}

/// Of a line `ADDRESS LOADED BYTES ALIGNMENT …/NAME.UNIT.HASH-cgu.0.rcgu.o:(.text._ZN…17hHASHE)`.
fn function(line: &str) -> Option<Function> {
    let (head, section) = line.split_once(":(.text.")?;
    let (name, _) = section.rsplit_once("17h").filter(|(name, _)| name.contains("_ZN"))?;
    let unit = head.rsplit_once("-cgu.")?.0.rsplit('.').nth(1)?;
    let mut numbers = head.split_whitespace().map(|word| u64::from_str_radix(word, 16).ok());
    let (address, bytes) = (numbers.next()??, numbers.nth(1)??);
    (bytes > 0).then(|| Function { address, bytes, unit: unit.to_owned(), name: name.to_owned() })
}
