//! A minimal `macro_rules!` expander, so that `encoded.rs` can see macro-generated types.
//!
//! Supports macros with a single rule whose fragments are identifiers, literals or attributes.

use std::collections::BTreeMap;

use proc_macro2::{Group, TokenStream, TokenTree};

/// The values of the metavariables in one invocation.
#[derive(Clone, Debug, Default)]
struct Bindings {
    variables: BTreeMap<String, Vec<TokenTree>>,
    /// For each `$(...)` in the pattern, the bindings of every repetition.
    repeated: Vec<Vec<Bindings>>,
}

/// One part of a pattern or of a template.
enum Part {
    /// `$name`, or `$name:kind` in a pattern.
    Variable(String, Option<String>),
    /// `$(...)` and its separator.
    Repeated(TokenStream, Option<TokenTree>),
    Plain(TokenTree),
}

/// Expands an invocation. `definition` is the body of the `macro_rules!`.
pub fn expand(definition: TokenStream, call: TokenStream) -> Option<TokenStream> {
    let mut groups = definition.into_iter().filter_map(|token| match token {
        TokenTree::Group(group) => Some(group.stream()),
        _ => None,
    });
    let pattern = groups.next()?;
    let template = groups.next()?;
    let call: Vec<TokenTree> = call.into_iter().collect();
    let mut rest = &call[..];
    let bindings = bind(&parts(pattern), &mut rest)?;
    rest.is_empty().then(|| substitute(template, &bindings))
}

fn is_punct(token: Option<&TokenTree>, expected: char) -> bool {
    matches!(token, Some(TokenTree::Punct(punct)) if punct.as_char() == expected)
}

fn parts(tokens: TokenStream) -> Vec<Part> {
    let mut tokens = tokens.into_iter().peekable();
    let mut parts = Vec::new();
    while let Some(token) = tokens.next() {
        let after = if is_punct(Some(&token), '$') { tokens.next() } else { None };
        parts.push(match after {
            Some(TokenTree::Group(group)) => {
                let is_sign = |token: &TokenTree| "*+?".contains(&token.to_string());
                let separator = tokens.next_if(|token| !is_sign(token));
                tokens.next();
                Part::Repeated(group.stream(), separator)
            }
            Some(name) => {
                let kind = is_punct(tokens.peek(), ':').then(|| {
                    tokens.next();
                    tokens.next().expect("a kind").to_string()
                });
                Part::Variable(name.to_string(), kind)
            }
            None => Part::Plain(token),
        });
    }
    parts
}

/// Matches `pattern` against the start of `call` and consumes the matched tokens.
fn bind(pattern: &[Part], call: &mut &[TokenTree]) -> Option<Bindings> {
    let mut bindings = Bindings::default();
    for part in pattern {
        match part {
            Part::Variable(name, kind) => {
                // A `meta` fragment extends to the closing bracket.
                let length = if kind.as_deref() == Some("meta") { call.len() } else { 1 };
                let (word, rest) = call.split_at_checked(length)?;
                bindings.variables.insert(name.clone(), word.to_vec());
                *call = rest;
            }
            Part::Repeated(inner, separator) => {
                let inner = self::parts(inner.clone());
                let mut all = Vec::new();
                let mut rest = *call;
                while let Some(one) = bind(&inner, &mut rest)
                    && rest.len() < call.len()
                {
                    all.push(one);
                    *call = rest;
                    if separator.is_some() && !rest.is_empty() {
                        rest = &rest[1..];
                    }
                }
                bindings.repeated.push(all);
            }
            Part::Plain(TokenTree::Group(expected)) => {
                let Some((TokenTree::Group(group), rest)) = call.split_first() else { return None };
                let inside: Vec<TokenTree> = group.stream().into_iter().collect();
                let mut left = &inside[..];
                let inner = bind(&self::parts(expected.stream()), &mut left)?;
                if group.delimiter() != expected.delimiter() || !left.is_empty() {
                    return None;
                }
                bindings.variables.extend(inner.variables);
                bindings.repeated.extend(inner.repeated);
                *call = rest;
            }
            Part::Plain(expected) => {
                let (token, rest) = call.split_first()?;
                if token.to_string() != expected.to_string() {
                    return None;
                }
                *call = rest;
            }
        }
    }
    Some(bindings)
}

/// Substitutes the bindings into the template.
fn substitute(template: TokenStream, bindings: &Bindings) -> TokenStream {
    let mut output = Vec::new();
    for part in parts(template) {
        match part {
            Part::Variable(name, _) => match bindings.variables.get(&name) {
                Some(word) => output.extend(word.iter().cloned()),
                None => panic!("unbound metavariable ${name}"),
            },
            Part::Repeated(inner, separator) => {
                let names = names(inner.clone());
                let binds_variable =
                    |one: &Bindings| names.iter().any(|name| one.variables.contains_key(name));
                let fits = |all: &&Vec<Bindings>| all.first().is_some_and(binds_variable);
                for one in bindings.repeated.iter().find(fits).into_iter().flatten() {
                    output.extend(substitute(inner.clone(), one));
                    output.extend(separator.clone());
                }
            }
            Part::Plain(TokenTree::Group(group)) => {
                let inside = substitute(group.stream(), bindings);
                output.push(Group::new(group.delimiter(), inside).into());
            }
            Part::Plain(token) => output.push(token),
        }
    }
    output.into_iter().collect()
}

/// The metavariables that a template uses.
fn names(template: TokenStream) -> Vec<String> {
    let names_in = |part| match part {
        Part::Variable(name, _) => vec![name],
        Part::Repeated(inner, _) => names(inner),
        Part::Plain(TokenTree::Group(group)) => names(group.stream()),
        Part::Plain(_) => Vec::new(),
    };
    parts(template).into_iter().flat_map(names_in).collect()
}
