//! Topological sort of services by their dependencies.

use std::collections::BTreeMap;

/// A service's state in the depth-first search.
#[derive(Clone, Copy, PartialEq, Eq)]
enum VisitState {
    Open,
    Done,
}

/// Sorts dependencies before their dependents, and otherwise by name.
///
/// # Errors
/// The dependencies form a cycle. The error lists the services in it.
pub(crate) fn topological_sort<'a>(
    dependencies: &BTreeMap<&'a str, Vec<&'a str>>,
) -> Result<Vec<&'a str>, Vec<&'a str>> {
    let (mut visit_states, mut sorted_names) = (BTreeMap::new(), Vec::new());
    for &name in dependencies.keys() {
        visit_dependencies_first(name, dependencies, &mut visit_states, &mut Vec::new(), &mut sorted_names)?;
    }
    Ok(sorted_names)
}

fn visit_dependencies_first<'a>(
    name: &'a str,
    dependencies: &BTreeMap<&'a str, Vec<&'a str>>,
    visit_states: &mut BTreeMap<&'a str, VisitState>,
    dependency_chain: &mut Vec<&'a str>,
    sorted_names: &mut Vec<&'a str>,
) -> Result<(), Vec<&'a str>> {
    dependency_chain.push(name);
    match visit_states.get(name) {
        Some(VisitState::Done) => {}
        Some(VisitState::Open) => {
            let cycle_start = dependency_chain.iter().position(|ancestor| *ancestor == name).unwrap_or(0);
            return Err(dependency_chain.split_off(cycle_start));
        }
        None => {
            visit_states.insert(name, VisitState::Open);
            for &dependency in dependencies.get(name).into_iter().flatten() {
                visit_dependencies_first(dependency, dependencies, visit_states, dependency_chain, sorted_names)?;
            }
            visit_states.insert(name, VisitState::Done);
            sorted_names.push(name);
        }
    }
    dependency_chain.pop();
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn topological_sort_puts_dependencies_first_and_reports_cycles() {
        let needs = |all: &[(&'static str, &[&'static str])]| {
            all.iter().map(|(name, needed)| (*name, needed.to_vec())).collect::<BTreeMap<_, _>>()
        };
        let web = needs(&[("app", &["db"]), ("db", &[]), ("web", &["app", "db"])]);
        assert_eq!(topological_sort(&web).unwrap(), ["db", "app", "web"]);
        let circle = needs(&[("a", &["b"]), ("b", &["c"]), ("c", &["b"])]);
        assert_eq!(topological_sort(&circle).unwrap_err(), ["b", "c", "b"]);
    }
}
