//! The clients' user and its tokens.

use super::Cluster;
use anyhow::Context;
use serde_json::Value;

const USER: &str = "app";

/// An access token.
#[derive(Clone, Debug)]
pub(crate) struct Token {
    pub(crate) id: String,
    pub(crate) secret: String,
}

impl Cluster {
    /// Makes all later clients read and write with a token. `home` is a node of the catalog's home.
    pub(crate) async fn admit_clients(&self, home: &str) -> anyhow::Result<()> {
        self.run(home, &["ctl", "access", "role", "create", "data", "read:*", "write:*"]).await?;
        self.run(home, &["ctl", "access", "user", "create", USER, "--role", "data"]).await?;
        let token = self.create_token(home).await?;
        self.access_token.get_or_init(|| token.secret);
        Ok(())
    }

    pub(crate) async fn create_token(&self, home: &str) -> anyhow::Result<Token> {
        let arguments = ["ctl", "access", "token", "create", USER, "-o", "json"];
        let token: Value = serde_json::from_slice(&self.run(home, &arguments).await?)?;
        let field = |name: &str| token[name].as_str().map(str::to_owned).context("not a token");
        Ok(Token { id: field("id")?, secret: field("secret")? })
    }
}
