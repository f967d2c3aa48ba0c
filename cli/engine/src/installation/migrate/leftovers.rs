//! Docker's firewall rules: those of the user, which do not move, and those that dockerd leaves behind. Everything here blocks.

use crate::host::firewall::tool;

const PROGRAMS: [&str; 2] = ["iptables", "ip6tables"];

/// A table's rules as `-A CHAIN …`. There are none without the program.
fn list_rules(program: &str, table: &str) -> Vec<String> {
    let listing = tool::run(program, &["-w", "5", "-t", table, "-S"]).unwrap_or_default();
    listing.lines().filter(|line| line.starts_with("-A ")).map(str::to_owned).collect()
}

/// The rules in `DOCKER-USER`, as commands.
pub(super) fn user_rules() -> Vec<String> {
    let is_users = |rule: &String| rule.starts_with("-A DOCKER-USER ") && rule != "-A DOCKER-USER -j RETURN";
    let rules_of = |program| {
        list_rules(program, "filter").into_iter().filter(is_users).map(move |rule| format!("{program} {rule}"))
    };
    PROGRAMS.into_iter().flat_map(rules_of).collect()
}

/// Removes dockerd's rules for these bridges. They would drop or masquerade the traffic of skep's bridges, which have the same subnets.
/// dockerd adds them again.
pub(super) fn remove_rules(bridges: &[String]) -> crate::Result<()> {
    for (program, table) in
        PROGRAMS.into_iter().flat_map(|program| ["raw", "nat", "filter"].map(|table| (program, table)))
    {
        for rule in list_rules(program, table).iter().filter(|rule| !rule.contains('"')) {
            let arguments = Vec::from_iter(rule.split(' ').skip(1));
            let is_dockers = match (table, arguments[0]) {
                ("raw", "PREROUTING") | ("nat", "POSTROUTING") => true,
                (_, chain) => chain.starts_with("DOCKER") && chain != "DOCKER-USER",
            };
            if is_dockers
                && arguments
                    .windows(2)
                    .any(|it| ["-i", "-o"].contains(&it[0]) && bridges.iter().any(|name| name == it[1]))
            {
                tool::run(program, &[&["-w", "5", "-t", table, "-D"], &arguments[..]].concat())?;
            }
        }
    }
    for family in ["ip", "ip6"] {
        // Only Docker's nftables backend has this table.
        tool::run("nft", &["delete", "table", family, "docker-bridges"]).ok();
    }
    Ok(())
}
