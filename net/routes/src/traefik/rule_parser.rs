//! The rule syntax of Traefik 2 and 3: calls with string arguments, `!`, `&&`, `||` and parentheses, as in Go.

use skep_common::human::ellipsis;

use super::rule::{Rule, Syntax, has_template};
use crate::error::{Error, Result, bail, error};

const LENGTH_MAX: usize = 8192;
const DEPTH_MAX: usize = 32;

pub(super) fn check_length(text: &str) -> Result<()> {
    if text.len() > LENGTH_MAX {
        bail!("a rule is limited to {LENGTH_MAX} bytes: split the router");
    }
    Ok(())
}

pub(super) fn parse(text: &str, syntax: Syntax) -> Result<Rule> {
    check_length(text)?;
    let mut parser = Parser { rest: text, syntax, has_v2_call: false };
    let mut rule = parser.disjunction(0)?;
    if !parser.rest.is_empty() {
        rule.error = Some(parser.expected("&&, || or the end"));
    }
    Ok(rule)
}

/// The syntax of a rule without `rulesyntax`. Traefik reads a whole rule in one syntax, so one call decides for all.
pub(super) fn detect_syntax(text: &str) -> Syntax {
    let mut parser = Parser { rest: text, syntax: Syntax::Unknown, has_v2_call: false };
    let is_v2 = check_length(text).is_ok() && parser.disjunction(0).is_ok() && parser.has_v2_call;
    if is_v2 { Syntax::Templates } else { Syntax::Unknown }
}

struct Parser<'a> {
    rest: &'a str,
    syntax: Syntax,
    /// A call so far is valid only in Traefik 2.
    has_v2_call: bool,
}

impl Parser<'_> {
    /// Skips white space, and then the token if it is next.
    fn accept(&mut self, token: &str) -> bool {
        self.rest = self.rest.trim_start();
        self.rest.strip_prefix(token).map(|rest| self.rest = rest).is_some()
    }

    fn require(&mut self, token: &str) -> Result<()> {
        if self.accept(token) { Ok(()) } else { Err(self.expected(&format!("{token:?}"))) }
    }

    fn expected(&self, what: &str) -> Error {
        match self.rest {
            "" => error!("expected {what} at the end of the rule"),
            rest => error!("expected {what} at {:?}", ellipsis(rest, 30)),
        }
    }

    fn disjunction(&mut self, depth: usize) -> Result<Rule> {
        let mut rule = self.conjunction(depth)?;
        while self.accept("||") {
            rule = rule.or(self.conjunction(depth)?);
        }
        Ok(rule)
    }

    fn conjunction(&mut self, depth: usize) -> Result<Rule> {
        let mut rule = self.operand(depth)?;
        while self.accept("&&") {
            rule = rule.and(self.operand(depth)?);
        }
        Ok(rule)
    }

    fn operand(&mut self, depth: usize) -> Result<Rule> {
        if depth > DEPTH_MAX {
            bail!("the rule is nested more than {DEPTH_MAX} deep");
        }
        if self.accept("!") {
            return Ok(self.operand(depth + 1)?.negate());
        }
        if self.accept("(") {
            let rule = self.disjunction(depth + 1)?;
            self.require(")")?;
            return Ok(rule);
        }
        let (name, rest) = self.rest.split_at(self.rest.bytes().take_while(u8::is_ascii_alphabetic).count());
        if name.is_empty() {
            return Err(self.expected("a matcher such as Host(`example.com`)"));
        }
        self.rest = rest;
        self.require("(")?;
        let mut arguments = vec![self.string()?];
        while self.accept(",") && !self.rest.trim_start().starts_with(')') {
            arguments.push(self.string()?);
        }
        self.require(")")?;
        let lower = name.to_ascii_lowercase();
        let takes_pair = lower.starts_with("header") || lower.starts_with("query");
        self.has_v2_call |=
            (arguments.len() > 1 && !takes_pair) || arguments.iter().any(|text| has_template(&lower, text));
        Ok(Rule::condition(name, &arguments, self.syntax))
    }

    fn string(&mut self) -> Result<String> {
        if self.accept("`") {
            let (text, rest) = self.rest.split_once('`').ok_or_else(|| error!("a backtick is not closed"))?;
            self.rest = rest;
            return Ok(text.to_owned());
        }
        if !self.accept("\"") {
            return Err(self.expected("a value in backticks"));
        }
        let mut text = String::new();
        let mut chars = self.rest.chars();
        loop {
            match chars.next() {
                None => bail!("a double quote is not closed"),
                Some('"') => break,
                Some('\\') => match chars.next() {
                    Some(c @ ('\\' | '"')) => text.push(c),
                    _ => bail!("unsupported escape in double quotes: put the value in backticks"),
                },
                Some(c) => text.push(c),
            }
        }
        self.rest = chars.as_str();
        Ok(text)
    }
}
