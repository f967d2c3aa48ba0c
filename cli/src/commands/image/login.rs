//! `login` and `logout`.

use anyhow::{Context, Result, bail};
use skep_common::input::{self, FILE_BYTES_MAX};
use skep_engine::ErrorKind;
use skep_engine::host::logins::{self, Login as Request};

use crate::args::image::{Login, Logout};
use crate::context::{self, Node};
use crate::format::output;
use crate::{failure, terminal};

/// Implements `skep login`.
pub(crate) fn login(node: &Node, args: &Login) -> Result<i32> {
    let has_inline_password = args.password.as_deref().is_some_and(|password| password != "-");
    if has_inline_password && args.password_stdin {
        bail!("conflicting options: cannot specify both --password and --password-stdin");
    }
    if reads_password_from_stdin(args) && args.username.is_none() {
        bail!("the --password-stdin option requires --username to be set");
    }
    if has_inline_password {
        eprintln!("WARNING! Using --password via the CLI is insecure. Use --password-stdin.");
    }
    let stored_login = match (&args.username, &args.password) {
        // If the credential file is unreadable or the helper is missing, prompt instead.
        (None, None) => {
            logins::stored_login(args.server.as_deref(), &context::registry_environment()).unwrap_or_default()
        }
        _ => None,
    };
    if let Some(stored_login) = &stored_login
        && try_stored_login(node, stored_login)
    {
        output::print_line("Login Succeeded")?;
        return Ok(0);
    }
    let request = read_login_credentials(args, stored_login.map(|stored_login| stored_login.username))?;
    let login_outcome =
        context::block_on(async { Ok(logins::login(&request, &context::registry_environment()).await?) })?;
    if let Some(file) = &login_outcome.file {
        eprintln!("\nWARNING! Your credentials are stored unencrypted in '{}'.\n", file.display());
    }
    renew_swarm_login(node, &request, &login_outcome.server);
    output::print_line("Login Succeeded")?;
    Ok(0)
}

fn reads_password_from_stdin(args: &Login) -> bool {
    args.password_stdin || args.password.as_deref() == Some("-")
}

/// Tries the stored credentials, and returns whether the registry still accepts them.
fn try_stored_login(node: &Node, stored_credentials: &Request) -> bool {
    eprintln!("Authenticating with existing credentials... [Username: {}]\n", stored_credentials.username);
    eprintln!("To login with a different account, run 'skep logout' followed by 'skep login'\n");
    match context::block_on(async {
        Ok(logins::check_login(stored_credentials, &context::registry_environment()).await?)
    }) {
        Ok(server) => {
            renew_swarm_login(node, stored_credentials, &server);
            true
        }
        Err(error) => {
            eprintln!("Login did not succeed, error: {}", failure::format_error_chain(&error));
            false
        }
    }
}

/// Updates the credentials that the swarm's services use for this registry.
fn renew_swarm_login(node: &Node, request: &Request, server: &str) {
    if !node.engine().is_in_swarm() {
        return;
    }
    let renewal_result = context::block_on(async {
        let renewal_future = async { node.engine().swarm().await?.renew_login(request, server).await };
        match renewal_future.await {
            Err(error) if error.kind() == ErrorKind::NotAManager => Ok(false),
            renew_result => Ok(renew_result?),
        }
    });
    match renewal_result {
        Ok(true) => eprintln!("The swarm's services pull with the new credentials, too."),
        Ok(false) => {}
        // An unreachable swarm does not fail the login.
        Err(error) => eprintln!(
            "WARNING! Swarm services keep their old credentials until you log in again: {}",
            failure::format_error_chain(&error)
        ),
    }
}

/// Takes credentials from the flags and prompts for the rest. An empty username selects the previous one.
fn read_login_credentials(args: &Login, previous_username: Option<String>) -> Result<Request> {
    let user = match (&args.username, previous_username) {
        (Some(user), _) => user.clone(),
        (None, None) => prompt_on_terminal("Username: ", false)?,
        (None, Some(previous_username)) => {
            Some(prompt_on_terminal(&format!("Username ({previous_username}): "), false)?)
                .filter(|user| !user.is_empty())
                .unwrap_or(previous_username)
        }
    };
    let password = match (&args.password, reads_password_from_stdin(args)) {
        (Some(password), false) => password.clone(),
        (_, true) => {
            let bytes = input::read(std::io::stdin(), FILE_BYTES_MAX).context("cannot read the password")?;
            input::decode(&bytes).context("cannot read the password")?.trim_end_matches(['\n', '\r']).to_owned()
        }
        (None, false) => prompt_on_terminal("Password: ", true)?,
    };
    if user.is_empty() || password.is_empty() {
        bail!("username and password are required");
    }
    Ok(Request { username: user, password, server: args.server.clone() })
}

/// Implements `skep logout`.
pub(crate) fn logout(args: &Logout) -> Result<i32> {
    let logout_outcome = logins::logout(args.server.as_deref(), &context::registry_environment())?;
    match logout_outcome.removed {
        true => output::print_line(format!("Removing login credentials for {}", logout_outcome.server))?,
        false => output::print_line(format!("Not logged in to {}", logout_outcome.server))?,
    }
    Ok(0)
}

/// Prompts on the terminal; a password is not echoed.
fn prompt_on_terminal(prompt: &str, is_secret: bool) -> Result<String> {
    if !nix::unistd::isatty(std::io::stdin()).unwrap_or(false) {
        bail!("cannot perform an interactive login from a non TTY device");
    }
    terminal::prompt_for_line(prompt, is_secret).context("cannot read the answer")
}
