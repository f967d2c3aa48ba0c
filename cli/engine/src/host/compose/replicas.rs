//! Tells a service's replicas from what an `up` that was killed has left behind. No I/O.

use skep_common::names::{self, SHORT_ID_LENGTH};

use super::Member;

/// One container for each replica number of a service, in that order. While `up` replaces a container, two have its number. The old one
/// counts for as long as it exists, because the new one may be incomplete.
pub(super) fn replicas<'a>(containers: impl IntoIterator<Item = &'a Member>, service: &str) -> Vec<&'a Member> {
    let mut replicas: Vec<&Member> =
        containers.into_iter().filter(|member| member.service == service && !member.is_one_off).collect();
    replicas.sort_by_key(|member| {
        let is_new = member.container.state == "created";
        (member.number, is_new, has_temporary_name(member), member.container.created)
    });
    replicas.dedup_by_key(|member| member.number);
    replicas
}

/// The name of a new container until it has taken over from the old ones. Docker Compose uses the same form.
pub(super) fn temporary_name(name: &str) -> String {
    format!("{}_{name}", names::short_id(&names::random_id()))
}

/// Whether the container's name is the temporary form of another.
pub(super) fn has_temporary_name(member: &Member) -> bool {
    let prefix = member.name().split_once('_').map_or("", |(prefix, _)| prefix);
    prefix.len() == SHORT_ID_LENGTH && prefix.bytes().all(|byte| byte.is_ascii_hexdigit())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::docker::container::Summary;

    fn member(name: &str, number: u64, state: &str) -> Member {
        let container = Summary { names: vec![format!("/{name}")], state: state.to_owned(), ..Summary::default() };
        Member { service: "web".to_owned(), number, is_one_off: false, container }
    }

    #[test]
    fn old_container_counts_until_it_is_removed() {
        let (plain, temporary) = ("app-web-1", "0123456789ab_app-web-1");
        for (old, new) in [
            (member(plain, 1, "running"), member(temporary, 1, "created")),
            (member(plain, 1, "created"), member(temporary, 1, "created")),
            // Version 0.2.0 gave the temporary name to the old container.
            (member(temporary, 1, "exited"), member(plain, 1, "created")),
        ] {
            let second = member("app-web-2", 2, "running");
            assert_eq!(replicas([&second, &new, &old], "web"), [&old, &second]);
            assert_eq!(replicas([&new], "web"), [&new]);
        }
    }

    #[test]
    fn only_a_temporary_name_is_recognised() {
        assert!(has_temporary_name(&member(&temporary_name("my_app"), 1, "created")));
        for name in ["my_app", "app-web-1", "0123456789ax_app"] {
            assert!(!has_temporary_name(&member(name, 1, "created")), "{name}");
        }
    }
}
