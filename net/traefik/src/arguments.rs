//! Reads Traefik's static options from its command line and its variables.

use crate::flat::Options;
use crate::version1;

/// Whether this Traefik option is a list, so that repeating its flag appends to the value.
fn is_list(option_key: &str) -> bool {
    const LIST_SUFFIXES: [&str; 6] =
        [".trustedips", ".middlewares", ".sans", ".resolvers", ".rootcas", ".cacertificates"];
    LIST_SUFFIXES.iter().any(|suffix| option_key.ends_with(suffix))
        || ["defaultentrypoints", "constraints", "docker.constraints"].contains(&option_key)
}

pub(crate) fn is_traefik_program(path: &str) -> bool {
    path.rsplit('/').next() == Some("traefik")
}

/// Parses Traefik's static options from `command`, which is the entrypoint followed by the arguments. Error messages quote no value.
pub(crate) fn parse_flags(command: &[String]) -> Result<Options, String> {
    // An unset variable leaves an empty argument, at which Traefik stops reading. Empty arguments at the end are harmless, because nothing
    // follows them.
    let argument_count =
        command.iter().rposition(|argument| !argument.is_empty()).map_or(0, |last_index| last_index + 1);
    let mut remaining_args = command
        .iter()
        .take(argument_count)
        .skip_while(|command_arg| is_traefik_program(command_arg) || *command_arg == "/entrypoint.sh")
        .peekable();
    let mut options = Options::new();
    while let Some(argument) = remaining_args.next() {
        let flag = argument.trim_start_matches('-');
        if flag.is_empty() || flag == argument {
            return Err("its command is not a plain list of flags".to_owned());
        }
        // A boolean flag does not consume the next argument, so `--switch false` does not turn it off.
        let is_flag_value =
            |next_arg: &&String| !next_arg.starts_with('-') && !["true", "false"].contains(&next_arg.as_str());
        let (key, flag_value) = flag
            .split_once('=')
            .unwrap_or_else(|| (flag, remaining_args.next_if(is_flag_value).map_or("true", |command_arg| command_arg)));
        let key = key.to_ascii_lowercase();
        match options.get_mut(&key) {
            _ if key == "entrypoints" => options.extend(version1::parse_entrypoint(flag_value)?),
            _ if key == "c" => _ = options.insert("configfile".to_owned(), flag_value.to_owned()),
            Some(list) if is_list(&key) => list.extend([",", flag_value]),
            _ => _ = options.insert(key, flag_value.to_owned()),
        }
    }
    Ok(options)
}

/// Parses Traefik's static options from environment variables. Like Traefik, it skips the variables that name no section, such as
/// `TRAEFIK_DOMAIN`.
pub(crate) fn parse_variables(environment: &[String]) -> Options {
    const SECTIONS: &str = "accesslog api certificatesresolvers core entrypoints experimental global hostresolver log metrics \
                            ocsp ping providers serverstransport spiffe tcpserverstransport tracing";
    let parse_variable = |variable: &String| {
        let (name, value) = variable.strip_prefix("TRAEFIK_")?.split_once('=')?;
        let mut key = String::new();
        for part in name.to_ascii_lowercase().split('_') {
            match part.parse::<usize>() {
                _ if key.is_empty() => {
                    key.push_str(SECTIONS.split(' ').find(|config_section| *config_section == part)?)
                }
                Ok(_) if key.ends_with(".domains") => key.extend(["[", part, "]"]),
                _ => key.extend([".", part]),
            }
        }
        Some((key, value.to_owned()))
    };
    environment.iter().filter_map(parse_variable).collect()
}
