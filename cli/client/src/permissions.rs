//! Limits a manager's requests to what the client's command line names.

use std::net::SocketAddr;

use crate::message::{Request, StackFiles};

/// The client's command-line arguments, which decide what the remote swarm manager may request from the client. The client cannot fully
/// parse them, because only the manager has the flag definitions. The permission checks therefore look for each form in which a flag value
/// can be written.
pub(crate) struct CommandLine(pub Vec<String>);

impl CommandLine {
    pub(crate) fn permits(&self, request: &Request) -> bool {
        match request {
            // `Accept` needs no permission check: a listening socket exists only if an earlier `Listen` request was permitted.
            Request::Stdin | Request::RawTerminal(_) | Request::Accept(_) => true,
            Request::Variable(name) => self.values(&["--env", "--env-add"], Some('e')).any(|value| value == name),
            Request::ReadFile { path, .. } => self.names_input_file(path),
            Request::WriteFile { path, .. } => self.values(&["--out"], None).any(|value| value == path),
            Request::Project(files, _) | Request::StackConfig(files, _) => {
                (self.has("stack") || self.has("route")) && self.names_all(files)
            }
            Request::Credentials(..) => self.is_set("--with-registry-auth"),
            Request::Listen(address) => {
                self.has("port-forward") && self.0.iter().any(|argument| listens_on(argument) == Some(*address))
            }
            Request::Images => self.is_set("--build") || self.pushed_image().is_some(),
        }
    }

    pub(crate) fn names_env_file(&self, path: &str) -> bool {
        self.values(&["--env-file"], None).any(|value| value == path)
    }

    /// The image of `push --to-host`.
    pub(crate) fn pushed_image(&self) -> Option<&str> {
        let mut after_command = self.0.iter().skip_while(|argument| *argument != "push").skip(1);
        after_command
            .find(|argument| !argument.starts_with('-'))
            .filter(|_| self.is_set("--to-host"))
            .map(String::as_str)
    }

    fn has(&self, expected_arg: &str) -> bool {
        self.0.iter().any(|argument| argument == expected_arg)
    }

    fn is_set(&self, flag: &str) -> bool {
        let last_flag_suffix = self.0.iter().rev().find_map(|argument| argument.strip_prefix(flag));
        last_flag_suffix.is_some_and(|value| ["", "=1", "=t", "=true"].contains(&value.to_lowercase().as_str()))
    }

    /// The values of `--long VALUE`, `--long=VALUE`, `-s VALUE` and `-sVALUE`. Other short flags may precede the letter.
    fn values<'a>(&'a self, long_flags: &'a [&str], short_flag: Option<char>) -> impl Iterator<Item = &'a str> {
        self.0.iter().enumerate().filter_map(move |(index, argument)| {
            let inline_value = if argument.starts_with("--") {
                let (name, inline_value) = argument.split_at(argument.find('=').unwrap_or(argument.len()));
                long_flags.contains(&name).then_some(inline_value)?
            } else {
                argument.strip_prefix('-')?.split_once(short_flag?)?.1
            };
            match inline_value {
                "" => self.0.get(index + 1).map(String::as_str),
                _ => Some(inline_value.strip_prefix('=').unwrap_or(inline_value)),
            }
        })
    }

    fn names_input_file(&self, path: &str) -> bool {
        let takes_payload_file =
            (self.has("secret") || self.has("config")) && (self.has("create") || self.has("update"));
        let options = self.values(&["--security-opt", "--security-opt-add", "--security-opt-rm"], None);
        let seccomp_profiles = options.filter_map(|option| option.strip_prefix("seccomp")?.get(1..));
        let files = self.values(&["--env-file", "--apply", "--acme-ca", "--traefik-static", "--traefik-dynamic"], None);
        takes_payload_file && self.has(path) || files.chain(seccomp_profiles).any(|named_path| named_path == path)
    }

    fn names_all(&self, StackFiles { files, env_files, profiles }: &StackFiles) -> bool {
        let named_files: Vec<&str> =
            self.values(&["--compose-file"], Some('c')).flat_map(|list| list.split(',')).collect();
        files.iter().all(|file| named_files.contains(&file.as_str()))
            && env_files.iter().all(|file| self.names_env_file(file))
            && profiles.iter().all(|profile| self.values(&["--profile"], None).any(|value| value == profile))
    }
}

/// The local address of `[[ADDRESS:]LOCAL:]PORT`.
fn listens_on(argument: &str) -> Option<SocketAddr> {
    let local_address = argument.rsplit_once(':').map_or(argument, |(local_address, _)| local_address);
    let (address, port) = local_address.rsplit_once(':').unwrap_or(("127.0.0.1", local_address));
    let port = if port.is_empty() { 0 } else { port.parse().ok()? };
    Some(SocketAddr::new(address.trim_matches(['[', ']']).parse().ok()?, port))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn remote_client_denies_access_to_files_env_and_ports_not_in_its_arguments() {
        let read = || Request::ReadFile { path: "f".into(), limit: 1 };
        let listen = |address: &str| Request::Listen(address.parse().unwrap());
        let files = || StackFiles { files: vec!["a".into(), "b".into()], env_files: vec![], profiles: vec![] };
        for (request, permitted, refused) in [
            (read(), "secret create s f", "secret rm f"),
            (read(), "route check --traefik-static f", "route check --traefik-dynamic ."),
            (Request::Project(files(), "s".into()), "route check -c a,b", "route check -c a"),
            (read(), "service create --env-file=f x", "service create --env-file=g f"),
            (read(), "service create --security-opt seccomp=f x", "service exec x cat f"),
            (Request::Variable("A".into()), "service exec -ite A x sh", "service exec -e A=1 x echo A"),
            (Request::WriteFile { path: "f".into(), size: 1 }, "stack plan --out f s", "stack plan -c f s"),
            (Request::Project(files(), "s".into()), "stack up -qca,b s", "stack up -c a b"),
            (Request::Credentials("r".into(), "n".into()), "--with-registry-auth", "--with-registry-auth=false"),
            (listen("127.0.0.1:80"), "service port-forward x 80", "service port-forward x 8080:80"),
            (listen("[::]:0"), "service port-forward x [::]::80", "service port-forward x :80"),
            (Request::Images, "image push --to-host x", "stack deploy -c a s"),
        ] {
            let permits = |line: &str| CommandLine(line.split(' ').map(str::to_owned).collect()).permits(&request);
            assert!(permits(permitted) && !permits(refused), "{request:?}");
        }
    }
}
