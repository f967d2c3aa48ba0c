//! Parses the rules of Traefik 2 and 3, and tells their syntaxes apart.

use super::expression::evaluate;
use super::rule::{Rule, Syntax, has_template};
use crate::error::{Result, bail};

pub(super) fn parse(text: &str, syntax: Syntax) -> Result<Rule> {
    let (rule, trailing_error) = evaluate(text, |name, arguments| Ok(Rule::condition(name, arguments, syntax)))?;
    Ok(Rule { error: trailing_error.or(rule.error), matchers: rule.matchers })
}

/// The value of `rulesyntax`.
pub(super) fn syntax(text: &str) -> Result<Syntax> {
    match text {
        "v2" => Ok(Syntax::Templates),
        "v3" | "V3" | "3" => Ok(Syntax::Regexes),
        "default" => Ok(Syntax::Unknown),
        _ => bail!("{text:?} is neither v2 nor v3"),
    }
}

/// Detects the syntax of a rule that has no `rulesyntax` label. Traefik reads a whole rule in one syntax, so one matcher call determines it
/// for the whole rule.
pub(super) fn detect_syntax(text: &str) -> Syntax {
    if first_call(text, Syntax::Templates).is_some() { Syntax::Templates } else { Syntax::Unknown }
}

/// Rejects a rule that Traefik rejects in this syntax. Otherwise its router could take requests away from a protected router.
pub(super) fn check_calls(text: &str, syntax: Syntax) -> Result<()> {
    let (other_syntax, traefik_version) = match syntax {
        Syntax::Templates => (Syntax::Regexes, 3),
        Syntax::Regexes => (Syntax::Templates, 2),
        Syntax::Unknown => return Ok(()),
    };
    match first_call(text, other_syntax) {
        Some(name) => bail!(
            "this use of {name} needs the syntax of Traefik {traefik_version}: set rulesyntax to v{traefik_version}"
        ),
        None => Ok(()),
    }
}

/// Returns the name of the first matcher in a Traefik rule, such as `HostRegexp`, that is written in a form valid only in the given
/// `syntax` version.
fn first_call(text: &str, syntax: Syntax) -> Option<String> {
    let mut call_name = None;
    let visit_call = |name: &str, arguments: &[String]| {
        if call_name.is_none() && syntax_of(&name.to_ascii_lowercase(), arguments) == syntax {
            call_name = Some(name.to_owned());
        }
        Ok(true)
    };
    evaluate(text, visit_call).ok()?;
    call_name
}

fn syntax_of(name: &str, arguments: &[String]) -> Syntax {
    match name {
        "headers" | "headersregexp" | "hostheader" => Syntax::Templates,
        "header" | "headerregexp" | "queryregexp" => Syntax::Regexes,
        "pathregexp" if arguments.len() == 1 => Syntax::Regexes,
        "query" if arguments.iter().all(|text| text.contains('=')) => Syntax::Templates,
        "query" => Syntax::Unknown,
        _ if arguments.len() > 1 || arguments.iter().any(|text| has_template(name, text)) => Syntax::Templates,
        _ => Syntax::Unknown,
    }
}
