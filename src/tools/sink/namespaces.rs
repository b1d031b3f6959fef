//! Checks that the state namespace may hold the position of a sink.

use tombolo_client::{
    Client,
    proto::{Namespace, Rule},
};

use crate::{Error, Options, Result};

/// Returns the rule of the namespace that the sink delivers.
pub(crate) async fn check(client: &Client, options: &Options) -> Result<Rule> {
    let admin = client.admin();
    let source = Box::pin(admin.get_namespace(options.namespace.clone())).await?;
    let name = &options.state_namespace;
    let state = match Box::pin(admin.get_namespace(name.clone())).await {
        Err(tombolo_client::Error::NotFound { .. }) => {
            let policy = holders(&source).map(|names| {
                format!(", and the holders of `{}`: {}", source.name, names.join(", "))
            });
            return Err(Error::Options(format!(
                "the namespace `{name}` for the position does not exist; create it with `tombolo \
                 ctl namespace create {name}`{}",
                policy.unwrap_or_default()
            )));
        }
        state => state?,
    };
    match objection(&source, &state) {
        Some(text) => Err(Error::Options(format!(
            "the namespace `{name}` cannot keep the position: {text}; choose another \
             --state-namespace"
        ))),
        None => Ok(source.rule()),
    }
}

fn objection(source: &Namespace, state: &Namespace) -> Option<String> {
    if state.rule() != Rule::Lww {
        return Some("its rule is not lww".to_owned());
    }
    if state.policy.as_ref().is_some_and(|it| it.default_ttl.is_some() || it.max_ttl.is_some()) {
        return Some("its values expire".to_owned());
    }
    let allowed = holders(source)?;
    let is_within = holders(state).is_some_and(|names| names.iter().all(|it| allowed.contains(it)));
    (!is_within).then(|| {
        format!(
            "a position contains keys of `{}`, which must stay in {}",
            source.name,
            allowed.join(", ")
        )
    })
}

/// `None` if every region holds the namespace.
fn holders(namespace: &Namespace) -> Option<&[String]> {
    let regions = namespace.policy.as_ref()?.regions.as_ref()?;
    (!regions.all).then_some(regions.names.as_slice())
}
