//! From the functions that were used to a short list of how their names begin.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use crate::map::Function;

const HEAD: &str = "# Written by `make order`, read by build.rs: under each crate, how the names of the functions begin that are laid side by side.\n";
/// So many bytes that are not used may come along for a line less, and a part of those that are.
const SPARE: u64 = 1024;
const SPARE_PART: u64 = 4;

/// The bytes of one crate's functions by name, and whether one of that name was used.
type Names<'a> = BTreeMap<&'a str, (u64, bool)>;

/// The list for groups with a title and the addresses that were used. What is in several stays in the first.
pub(crate) fn write(functions: &[Function], groups: &[(&str, &BTreeSet<u64>)]) -> String {
    let mut text = HEAD.to_owned();
    let mut left: Vec<&Function> = functions.iter().collect();
    for (title, used) in groups {
        let mut units: BTreeMap<&str, Names<'_>> = BTreeMap::new();
        for function in &left {
            let (bytes, is_used) = units.entry(&function.unit).or_default().entry(&function.name).or_default();
            *bytes += function.bytes;
            *is_used |= used.contains(&function.address);
        }
        text += &format!("\n# {title}\n");
        for (unit, names) in &mut units {
            let beginnings = take_used(names);
            if !beginnings.is_empty() {
                text += &format!("[{unit}]\n{}\n", beginnings.join("\n"));
            }
        }
        left.retain(|it| units.get(it.unit.as_str()).is_some_and(|names| names.contains_key(it.name.as_str())));
    }
    text
}

/// Takes out those that were used, and whatever else begins as the returned words do.
fn take_used<'a>(names: &mut Names<'a>) -> Vec<&'a str> {
    let used: Vec<&str> = names.iter().filter(|(_, (_, is_used))| *is_used).map(|(name, _)| *name).collect();
    let mut beginnings = Vec::new();
    for name in used {
        if names.contains_key(name) {
            let beginning = paths(name).into_iter().find(|path| is_mostly_used(names, path)).unwrap_or(name);
            names.retain(|name, _| !name.starts_with(beginning));
            beginnings.push(beginning);
        }
    }
    beginnings
}

fn is_mostly_used(names: &Names<'_>, beginning: &str) -> bool {
    let from = names.range::<str, _>((Bound::Included(beginning), Bound::Unbounded));
    let (mut used, mut spare) = (0, 0);
    for (_, (bytes, is_used)) in from.take_while(|(name, _)| name.starts_with(beginning)) {
        *if *is_used { &mut used } else { &mut spare } += bytes;
    }
    spare <= SPARE + used / SPARE_PART
}

/// What a name is within, the widest first. Each of its parts begins with its length (Itanium C++ ABI, `<nested-name>`).
fn paths(name: &str) -> Vec<&str> {
    let end_of_next = |at: &usize| {
        let rest = name.get(*at..)?;
        let digits = rest.find(|c: char| !c.is_ascii_digit())?;
        Some(at + digits + rest.get(..digits)?.parse::<usize>().ok()?)
    };
    std::iter::successors(name.find("_ZN").map(|at| at + 3), end_of_next).filter_map(|end| name.get(..end)).collect()
}
