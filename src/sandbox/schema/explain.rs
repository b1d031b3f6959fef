//! The messages of violations: in the terms of the user's schema, and without the value.

use jsonschema::{ValidationError, error::ValidationErrorKind as Kind};

use crate::{at, keywords::SOURCE};

pub(crate) fn explained(error: &ValidationError<'_>, subject: &str) -> String {
    let own = message(error, subject);
    let Some(cause) = cause(error) else { return own };
    let problem = at(cause.instance_path().as_str(), &message(cause, subject));
    format!("{own}; closest match: {problem}")
}

fn message(error: &ValidationError<'_>, subject: &str) -> String {
    match error.kind() {
        Kind::Not { schema } if let Some(source) = schema[SOURCE].as_str() => {
            format!("{source} is not allowed for {subject}")
        }
        Kind::Format { format } => format!("{subject} does not have the format \"{format}\""),
        Kind::PropertyNames { error } => message(error, &error.instance().to_string()),
        _ => error.masked_with(subject).to_string(),
    }
}

/// The innermost error of a union, if the value was evidently meant for one branch.
fn cause<'a>(union: &'a ValidationError<'_>) -> Option<&'a ValidationError<'static>> {
    let (Kind::AnyOf { context } | Kind::OneOfNotValid { context }) = union.kind() else {
        return None;
    };
    let depth = |it: &ValidationError<'_>| it.instance_path().as_str().matches('/').count();
    let own_depth = depth(union);
    let mut branches: Vec<_> = context.iter().collect();
    // The type rules a branch out, and then a member that tells the variants apart.
    for (keyword, levels) in [("type", 0), ("const", 0), ("const", 1), ("enum", 1)] {
        let rules_out = |it: &ValidationError<'_>| {
            it.kind().keyword().ends_with(keyword) && depth(it) == own_depth + levels
        };
        branches.retain(|errors| !errors.iter().any(rules_out));
        if let [errors] = branches[..] {
            return errors.first().map(|it| cause(it).unwrap_or(it));
        }
    }
    None
}
