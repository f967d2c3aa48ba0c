//! The expressions of rules and constraints: calls with string arguments, `!`, `&&`, `||` and parentheses, as in Go.

use skep_common::human::ellipsis;

use crate::error::{Error, Result, bail, error};

const LENGTH_MAX: usize = 8192;
const DEPTH_MAX: usize = 32;

/// The value of an expression.
pub(super) trait Logic {
    fn or(self, other: Self) -> Self;
    fn and(self, other: Self) -> Self;
    fn negate(self) -> Self;
}

impl Logic for bool {
    fn or(self, other: Self) -> Self {
        self || other
    }

    fn and(self, other: Self) -> Self {
        self && other
    }

    fn negate(self) -> Self {
        !self
    }
}

pub(super) fn check_length(text: &str) -> Result<()> {
    if text.len() > LENGTH_MAX {
        bail!("a rule is limited to {LENGTH_MAX} bytes: split the router");
    }
    Ok(())
}

/// Evaluates every call. Also returns an error if text follows the expression.
pub(super) fn evaluate<T: Logic>(
    text: &str,
    evaluate_call: impl FnMut(&str, &[String]) -> Result<T>,
) -> Result<(T, Option<Error>)> {
    check_length(text)?;
    let mut parser = Parser { rest: text, call: evaluate_call };
    let value = parser.disjunction(0)?;
    Ok((value, (!parser.rest.is_empty()).then(|| parser.expected("&&, || or the end"))))
}

struct Parser<'a, F> {
    rest: &'a str,
    call: F,
}

impl<T: Logic, F: FnMut(&str, &[String]) -> Result<T>> Parser<'_, F> {
    /// Skips white space, and then the token if it is next.
    fn accept(&mut self, token: &str) -> bool {
        self.rest = self.rest.trim_start();
        self.rest.strip_prefix(token).map(|rest| self.rest = rest).is_some()
    }

    fn require(&mut self, token: &str) -> Result<()> {
        if self.accept(token) { Ok(()) } else { Err(self.expected(&format!("{token:?}"))) }
    }

    fn expected(&self, token: &str) -> Error {
        match self.rest {
            "" => error!("expected {token} at the end of the rule"),
            rest => error!("expected {token} at {:?}", ellipsis(rest, 30)),
        }
    }

    fn disjunction(&mut self, depth: usize) -> Result<T> {
        let mut rule = self.conjunction(depth)?;
        while self.accept("||") {
            rule = rule.or(self.conjunction(depth)?);
        }
        Ok(rule)
    }

    fn conjunction(&mut self, depth: usize) -> Result<T> {
        let mut rule = self.operand(depth)?;
        while self.accept("&&") {
            rule = rule.and(self.operand(depth)?);
        }
        Ok(rule)
    }

    fn operand(&mut self, depth: usize) -> Result<T> {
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
        (self.call)(name, &arguments)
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
