//! Implements the subset of Go's `text/template` syntax that is used in Traefik's `defaultRule` option.

use super::expression::check_length;
use crate::ServiceInput;
use crate::error::{Error, Result, bail, error};

const DEPTH_MAX: usize = 8;

/// Normalises a name as Traefik does: keeps letters and digits, and joins each run of them to the next with one hyphen.
pub(super) fn normalize(name: &str) -> String {
    Vec::from_iter(name.split(|c: char| !c.is_alphanumeric()).filter(|part| !part.is_empty())).join("-")
}

pub(super) fn render(template: &str, service: &ServiceInput<'_>) -> Result<String> {
    check_length(template)?;
    let mut rendered_rule = String::new();
    let mut action_parser = Action { rest: template, service };
    while let Some((literal, rest)) = action_parser.rest.split_once("{{") {
        action_parser.rest = rest;
        rendered_rule.extend([literal, &action_parser.pipeline("}}", 0)?]);
        check_length(&rendered_rule)?;
    }
    Ok(rendered_rule + action_parser.rest)
}

fn unsupported() -> Error {
    error!(
        "defaultRule may use only .Name, index .Labels, normalize, lower, default, replace, trimPrefix and trimSuffix: \
         give the router a rule"
    )
}

struct Action<'a> {
    rest: &'a str,
    service: &'a ServiceInput<'a>,
}

impl Action<'_> {
    fn accept(&mut self, token: &str) -> bool {
        self.rest = self.rest.trim_start();
        self.rest.strip_prefix(token).map(|rest| self.rest = rest).is_some()
    }

    fn pipeline(&mut self, end_token: &str, nesting_depth: usize) -> Result<String> {
        let mut value = self.command(None, nesting_depth)?;
        while self.accept("|") {
            value = self.command(Some(value), nesting_depth)?;
        }
        if self.accept(end_token) { Ok(value) } else { Err(unsupported()) }
    }

    fn command(&mut self, piped_value: Option<String>, nesting_depth: usize) -> Result<String> {
        let text = self.rest.trim_start();
        let (function_name, rest) = text.split_at(text.bytes().take_while(u8::is_ascii_alphabetic).count());
        self.rest = rest;
        let is_label_lookup = function_name == "index" && self.accept(".Labels");
        let mut arguments = Vec::new();
        while let Some(argument) = self.operand(nesting_depth)? {
            arguments.push(argument);
        }
        arguments.extend(piped_value);
        let value = match (function_name, arguments.as_slice()) {
            ("", [text]) => text.clone(),
            (_, [key]) if is_label_lookup => self.service.labels.get(key).cloned().unwrap_or_default(),
            ("normalize", [text]) => normalize(text),
            ("lower", [text]) => text.to_lowercase(),
            ("default", [default, text]) => if text.is_empty() { default } else { text }.clone(),
            ("replace", [old, new, text]) => text.replace(old, new),
            ("trimPrefix", [prefix, text]) => text.strip_prefix(prefix).unwrap_or(text).to_owned(),
            ("trimSuffix", [suffix, text]) => text.strip_suffix(suffix).unwrap_or(text).to_owned(),
            _ => return Err(unsupported()),
        };
        check_length(&value).map(|()| value)
    }

    fn operand(&mut self, nesting_depth: usize) -> Result<Option<String>> {
        if nesting_depth > DEPTH_MAX {
            bail!("defaultRule is nested more than {DEPTH_MAX} deep: give the router a rule");
        }
        if self.accept("(") {
            return self.pipeline(")", nesting_depth + 1).map(Some);
        }
        if self.accept(".Name") {
            return Ok(Some(normalize(self.service.name)));
        }
        let Some(quote) = ["\"", "`"].into_iter().find(|quote| self.accept(quote)) else { return Ok(None) };
        let (text, rest) =
            self.rest.split_once(quote).filter(|(text, _)| !text.contains('\\')).ok_or_else(unsupported)?;
        self.rest = rest;
        Ok(Some(text.to_owned()))
    }
}
