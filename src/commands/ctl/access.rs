//! `ctl access`: users, roles and tokens.

use std::{io::Write, time::Duration};

use clap::Subcommand;
use serde::Serialize;
use tombolo_client::proto as v1;

use crate::connection::Connection;
use crate::consent::{Consent, Harm};
use crate::exit::{Exit, Failure};
use crate::io::Io;
use crate::output::{
    Format, KeyEncoding, MessageJson, json, json_list, label, show_timestamp, table,
};

#[derive(Clone, Debug, Subcommand)]
pub enum AccessCommand {
    /// Manages users, which have certificates or tokens
    #[command(subcommand)]
    User(UserCommand),
    /// Manages roles, which are sets of grants
    #[command(subcommand)]
    Role(RoleCommand),
    /// Manages tokens, with which applications act for a user
    #[command(subcommand)]
    Token(TokenCommand),
    /// Shows whether you, a user or a token may do something, and which grant allows it
    ///
    /// Exits with code 7 if not.
    #[command(after_long_help = "\
Examples:
  tombolo ctl access check read:carts:customer-1
  tombolo ctl access check operate --user app")]
    Check {
        /// A verb, for keys with a namespace and a key
        #[arg(value_name = "VERB[:NAMESPACE:KEY]")]
        question: String,
        /// Check this user instead of yourself
        #[arg(long, value_name = "NAME", conflicts_with = "token")]
        user: Option<String>,
        /// Check this token instead of yourself
        #[arg(long, value_name = "ID")]
        token: Option<String>,
        #[command(flatten)]
        connection: Connection,
    },
}

#[derive(Clone, Debug, Subcommand)]
pub enum UserCommand {
    /// Creates a user
    #[command(after_long_help = "\
Example:
  tombolo ctl access user create app --role carts-writer")]
    Create {
        /// The name of the new user
        name: String,
        /// Give the user this role from `role list`; repeat or separate by commas
        #[arg(long = "role", value_name = "ROLE", value_delimiter = ',')]
        roles: Vec<String>,
        #[command(flatten)]
        connection: Connection,
    },
    /// Lists the users
    #[command(after_long_help = "\
Example:
  tombolo ctl access user list")]
    List {
        #[command(flatten)]
        connection: Connection,
    },
    /// Adds roles to a user
    #[command(after_long_help = "\
Example:
  tombolo ctl access user grant app carts-writer")]
    Grant {
        /// The user, by its name in `user list`
        name: String,
        /// The roles to add, by their names in `role list`
        #[arg(value_name = "ROLE", required = true)]
        roles: Vec<String>,
        #[command(flatten)]
        connection: Connection,
    },
    /// Removes roles from a user
    #[command(after_long_help = "\
Example:
  tombolo ctl access user revoke app carts-writer")]
    Revoke {
        /// The user, by its name in `user list`
        name: String,
        /// The roles to remove, as `user list` shows them
        #[arg(value_name = "ROLE", required = true)]
        roles: Vec<String>,
        #[command(flatten)]
        connection: Connection,
    },
    /// Refuses all requests of a user, also those with its tokens
    #[command(after_long_help = "\
Example:
  tombolo ctl access user disable app")]
    Disable {
        /// The user, by its name in `user list`
        name: String,
        #[command(flatten)]
        consent: Consent,
        #[command(flatten)]
        connection: Connection,
    },
    /// Accepts the requests of a user again
    #[command(after_long_help = "\
Example:
  tombolo ctl access user enable app")]
    Enable {
        /// The user, by its name in `user list`
        name: String,
        #[command(flatten)]
        connection: Connection,
    },
}

#[derive(Clone, Debug, Subcommand)]
pub enum RoleCommand {
    /// Creates a role
    ///
    /// A grant is a verb: `read` or `write` with a namespace (`*`: all) and optionally the first
    /// characters of the keys, or `observe`, `operate`, `backup` or `admin` for the cluster. `write` does not
    /// include `read`.
    #[command(after_long_help = "\
Examples:
  tombolo ctl access role create carts-writer read:carts write:carts
  tombolo ctl access role create eu-reader read:customers:eu/
  tombolo ctl access role create operator 'read:*' operate")]
    Create {
        /// The name of the new role
        name: String,
        /// What the role allows, such as `read:carts`, `write:carts:eu/` or `observe`
        #[arg(value_name = "GRANT")]
        grants: Vec<String>,
        #[command(flatten)]
        connection: Connection,
    },
    /// Lists the roles and their grants
    #[command(after_long_help = "\
Example:
  tombolo ctl access role list")]
    List {
        #[command(flatten)]
        connection: Connection,
    },
    /// Adds grants to a role
    #[command(after_long_help = "\
Example:
  tombolo ctl access role grant carts-writer write:orders")]
    Grant {
        /// The role, by its name in `role list`
        name: String,
        /// The grants to add, such as `read:carts`, `write:carts:eu/` or `observe`
        #[arg(value_name = "GRANT", required = true)]
        grants: Vec<String>,
        #[command(flatten)]
        connection: Connection,
    },
    /// Removes grants from a role
    #[command(after_long_help = "\
Example:
  tombolo ctl access role revoke carts-writer write:orders")]
    Revoke {
        /// The role, by its name in `role list`
        name: String,
        /// The grants to remove, as `role list` shows them
        #[arg(value_name = "GRANT", required = true)]
        grants: Vec<String>,
        #[command(flatten)]
        connection: Connection,
    },
}

#[derive(Clone, Debug, Subcommand)]
pub enum TokenCommand {
    /// Creates a token, and prints its secret, which cannot be shown again
    #[command(after_long_help = "\
Examples:
  tombolo ctl access token create app -o raw > app.token
  tombolo ctl access token create app --ttl 30d --grant read:carts")]
    Create {
        /// The user that the token acts for
        user: String,
        /// How long the token is valid [default: 90d]
        #[arg(long, value_name = "DURATION", value_parser = tombolo_text::parse_duration)]
        ttl: Option<Duration>,
        /// Allow only this, and only if the user may do it; repeat or separate by commas
        #[arg(long = "grant", value_name = "GRANT", value_delimiter = ',')]
        grants: Vec<String>,
        #[command(flatten)]
        connection: Connection,
    },
    /// Lists the tokens, without their secrets
    #[command(after_long_help = "\
Example:
  tombolo ctl access token list app")]
    List {
        /// Only tokens of this user
        user: Option<String>,
        #[command(flatten)]
        connection: Connection,
    },
    /// Replaces a token; the old one stays valid for some time
    #[command(after_long_help = "\
Example:
  tombolo ctl access token rotate 00f1a2b3c4d5e6f7 --overlap 24h -o raw > app.token")]
    Rotate {
        /// The token, by its id in `token list`; not its secret
        id: String,
        /// How long the old token stays valid [default: 24h]
        #[arg(long, value_name = "DURATION", value_parser = tombolo_text::parse_duration)]
        overlap: Option<Duration>,
        #[command(flatten)]
        connection: Connection,
    },
    /// Revokes a token
    #[command(after_long_help = "\
Example:
  tombolo ctl access token revoke 00f1a2b3c4d5e6f7")]
    Revoke {
        /// The token, by its id in `token list`; not its secret
        id: String,
        #[command(flatten)]
        connection: Connection,
    },
}

impl AccessCommand {
    pub(crate) fn connection(&self) -> &Connection {
        match self {
            Self::Check { connection, .. }
            | Self::User(
                UserCommand::Create { connection, .. }
                | UserCommand::List { connection }
                | UserCommand::Grant { connection, .. }
                | UserCommand::Revoke { connection, .. }
                | UserCommand::Disable { connection, .. }
                | UserCommand::Enable { connection, .. },
            )
            | Self::Role(
                RoleCommand::Create { connection, .. }
                | RoleCommand::List { connection }
                | RoleCommand::Grant { connection, .. }
                | RoleCommand::Revoke { connection, .. },
            )
            | Self::Token(
                TokenCommand::Create { connection, .. }
                | TokenCommand::List { connection, .. }
                | TokenCommand::Rotate { connection, .. }
                | TokenCommand::Revoke { connection, .. },
            ) => connection,
        }
    }
}

pub(crate) async fn access(command: &AccessCommand, io: &mut Io) -> Result<Exit, Failure> {
    let connection = command.connection();
    match command {
        AccessCommand::User(command) => user(command, connection, io).await?,
        AccessCommand::Role(command) => role(command, connection, io).await?,
        AccessCommand::Token(command) => token(command, connection, io).await?,
        AccessCommand::Check { question, user, token, .. } => {
            let subject = match (user, token) {
                (Some(name), _) => Some(v1::check_access_request::Subject::User(name.clone())),
                (None, Some(id)) => Some(v1::check_access_request::Subject::TokenId(id.clone())),
                (None, None) => None,
            };
            let keys = connection.key_encoding;
            let v1::Grant { verb, namespace, key_prefix: key } = parse_grant(question, keys)?;
            let request = v1::CheckAccessRequest { subject, verb, namespace, key };
            let reply = connection.admin(io).await?.check_access(request).await?;
            print_check(&reply, connection.format(io), keys, &mut io.out)?;
            return Ok(if reply.allowed { Exit::Ok } else { Exit::Denied });
        }
    }
    Ok(Exit::Ok)
}

async fn user(command: &UserCommand, connection: &Connection, io: &mut Io) -> Result<(), Failure> {
    let admin = connection.admin(io).await?;
    let update = |name: &str| v1::UpdateUserRequest { name: name.to_owned(), ..Default::default() };
    let users = match command {
        UserCommand::Create { name, roles, .. } => {
            vec![admin.create_user(name, roles.clone()).await?]
        }
        UserCommand::List { .. } => admin.list_users().await?,
        UserCommand::Grant { name, roles, .. } => {
            let request = v1::UpdateUserRequest { add_roles: roles.clone(), ..update(name) };
            vec![admin.update_user(request).await?]
        }
        UserCommand::Revoke { name, roles, .. } => {
            let request = v1::UpdateUserRequest { remove_roles: roles.clone(), ..update(name) };
            vec![admin.update_user(request).await?]
        }
        UserCommand::Disable { name, consent, .. } => {
            let request = v1::UpdateUserRequest { disabled: Some(true), ..update(name) };
            let disable = |accept_exposure| {
                admin.update_user(v1::UpdateUserRequest { accept_exposure, ..request.clone() })
            };
            vec![consent.call(Harm::Exposure, "disabled", io, disable).await?]
        }
        UserCommand::Enable { name, .. } => {
            let request = v1::UpdateUserRequest { disabled: Some(false), ..update(name) };
            vec![admin.update_user(request).await?]
        }
    };
    Ok(print_users(&users, connection.format(io), &mut io.out)?)
}

async fn role(command: &RoleCommand, connection: &Connection, io: &mut Io) -> Result<(), Failure> {
    let keys = connection.key_encoding;
    let update = |name: &str| v1::UpdateRoleRequest { name: name.to_owned(), ..Default::default() };
    let roles = match command {
        RoleCommand::Create { name, grants, .. } => {
            let grants = parse_grants(grants, keys)?;
            vec![connection.admin(io).await?.create_role(name, grants).await?]
        }
        RoleCommand::List { .. } => connection.admin(io).await?.list_roles().await?,
        RoleCommand::Grant { name, grants, .. } => {
            let add_grants = parse_grants(grants, keys)?;
            let admin = connection.admin(io).await?;
            vec![admin.update_role(v1::UpdateRoleRequest { add_grants, ..update(name) }).await?]
        }
        RoleCommand::Revoke { name, grants, .. } => {
            let remove_grants = parse_grants(grants, keys)?;
            let admin = connection.admin(io).await?;
            if let Some(role) = admin.list_roles().await?.iter().find(|role| role.name == *name) {
                check_granted(role, &remove_grants, keys)?;
            }
            vec![admin.update_role(v1::UpdateRoleRequest { remove_grants, ..update(name) }).await?]
        }
    };
    Ok(print_roles(&roles, connection, io)?)
}

/// Checks that a role has the grants that are to be revoked. Otherwise, a similar one could stay unnoticed,
/// such as `write` instead of `write:carts`.
fn check_granted(role: &v1::Role, revoked: &[v1::Grant], keys: KeyEncoding) -> Result<(), Failure> {
    let Some(missing) = revoked.iter().find(|grant| !role.grants.contains(grant)) else {
        return Ok(());
    };
    Err(Failure::Other(format!(
        "role `{}` has no grant `{}`, so nothing was revoked; its grants: {}",
        role.name,
        show_grant(missing, keys),
        show_grants(&role.grants, keys)
    )))
}

async fn token(
    command: &TokenCommand,
    connection: &Connection,
    io: &mut Io,
) -> Result<(), Failure> {
    match command {
        TokenCommand::Create { user, ttl, grants, .. } => {
            let grants = parse_grants(grants, connection.key_encoding)?;
            let (token, secret) =
                connection.admin(io).await?.create_token(user, *ttl, grants).await?;
            print_secret(&token, &secret, connection, io)
        }
        TokenCommand::Rotate { id, overlap, .. } => {
            let (token, secret) = connection.admin(io).await?.rotate_token(id, *overlap).await?;
            print_secret(&token, &secret, connection, io)
        }
        TokenCommand::List { user, .. } => {
            let tokens = connection.admin(io).await?.list_tokens(user.as_deref()).await?;
            Ok(print_tokens(&tokens, connection, io)?)
        }
        TokenCommand::Revoke { id, .. } => {
            let token = connection.admin(io).await?.revoke_token(id).await?;
            Ok(print_tokens(&[token], connection, io)?)
        }
    }
}

fn parse_grants(texts: &[String], keys: KeyEncoding) -> Result<Vec<v1::Grant>, Failure> {
    texts.iter().map(|text| parse_grant(text, keys)).collect()
}

/// Parses `VERB[:NAMESPACE[:PREFIX]]`.
fn parse_grant(text: &str, keys: KeyEncoding) -> Result<v1::Grant, Failure> {
    let mut parts = text.splitn(3, ':');
    let verb = match parts.next().unwrap_or_default().to_ascii_lowercase().as_str() {
        "read" => v1::Verb::Read,
        "write" => v1::Verb::Write,
        "observe" => v1::Verb::Observe,
        "operate" => v1::Verb::Operate,
        "backup" => v1::Verb::Backup,
        "admin" => v1::Verb::Admin,
        other => {
            return Err(Failure::Usage(format!(
                "unknown verb `{other}` in `{text}`: expected read:NAMESPACE, write:NAMESPACE, \
                 observe, operate, backup or admin"
            )));
        }
    };
    let namespace = parts.next().unwrap_or_default().to_owned();
    let key_prefix = keys.parse(parts.next().unwrap_or_default())?;
    Ok(v1::Grant { verb: verb.into(), namespace, key_prefix })
}

/// The inverse of [`parse_grant`].
fn show_grant(grant: &v1::Grant, keys: KeyEncoding) -> String {
    let verb = label(grant.verb().as_str_name(), "VERB_");
    match (grant.namespace.as_str(), &grant.key_prefix[..]) {
        ("", _) => verb,
        (namespace, []) => format!("{verb}:{namespace}"),
        (namespace, prefix) => format!("{verb}:{namespace}:{}", keys.show(prefix)),
    }
}

fn show_grants(grants: &[v1::Grant], keys: KeyEncoding) -> String {
    grants.iter().map(|grant| show_grant(grant, keys)).collect::<Vec<_>>().join(" ")
}

fn print_users(users: &[v1::User], format: Format, out: &mut dyn Write) -> std::io::Result<()> {
    match format {
        Format::Json | Format::Jsonl => {
            let rows = users.iter().map(|it| MessageJson::new(it).only("name roles disabled"));
            json_list(out, format, "users", rows)
        }
        Format::Raw => users.iter().try_for_each(|user| writeln!(out, "{}", user.name)),
        Format::Table => {
            let row = |it: &v1::User| {
                let state = if it.disabled { "disabled" } else { "enabled" };
                [it.name.clone(), state.to_owned(), it.roles.join(" ")]
            };
            table(out, ["NAME", "STATE", "ROLES"], users.iter().map(row))
        }
    }
}

#[derive(Serialize)]
struct RoleJson<'a> {
    name: &'a str,
    grants: Vec<String>,
}

fn print_roles(roles: &[v1::Role], connection: &Connection, io: &mut Io) -> std::io::Result<()> {
    let (format, keys) = (connection.format(io), connection.key_encoding);
    let out = &mut io.out;
    match format {
        Format::Json | Format::Jsonl => {
            let row =
                |it: &'_ v1::Role| it.grants.iter().map(|grant| show_grant(grant, keys)).collect();
            let rows = roles.iter().map(|it| RoleJson { name: &it.name, grants: row(it) });
            json_list(out, format, "roles", rows)
        }
        Format::Raw => roles.iter().try_for_each(|role| writeln!(out, "{}", role.name)),
        Format::Table => {
            let row = |it: &v1::Role| [it.name.clone(), show_grants(&it.grants, keys)];
            table(out, ["NAME", "GRANTS"], roles.iter().map(row))
        }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct TokenJson<'a> {
    id: &'a str,
    owner: &'a str,
    create_time: String,
    expire_time: String,
    disabled: bool,
    /// Absent if the token allows everything that its owner may do.
    #[serde(skip_serializing_if = "Option::is_none")]
    grants: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    secret: Option<&'a str>,
}

impl<'a> TokenJson<'a> {
    fn new(it: &'a v1::Token, secret: Option<&'a str>, keys: KeyEncoding) -> Self {
        let grants = || it.grants.iter().map(|grant| show_grant(grant, keys)).collect();
        Self {
            id: &it.id,
            owner: &it.owner,
            create_time: show_timestamp(it.create_time),
            expire_time: show_timestamp(it.expire_time),
            disabled: it.disabled,
            grants: it.narrowed.then(grants),
            secret,
        }
    }
}

fn print_tokens(tokens: &[v1::Token], connection: &Connection, io: &mut Io) -> std::io::Result<()> {
    let (format, keys) = (connection.format(io), connection.key_encoding);
    let out = &mut io.out;
    match format {
        Format::Json | Format::Jsonl => {
            let rows = tokens.iter().map(|it| TokenJson::new(it, None, keys));
            json_list(out, format, "tokens", rows)
        }
        Format::Raw => tokens.iter().try_for_each(|token| writeln!(out, "{}", token.id)),
        Format::Table => {
            let row = |it: &v1::Token| {
                let state = if it.disabled { "disabled" } else { "enabled" };
                let grants = match it.narrowed {
                    true => show_grants(&it.grants, keys),
                    false => "all of its owner".to_owned(),
                };
                let expires = show_timestamp(it.expire_time);
                [it.id.clone(), it.owner.clone(), state.to_owned(), expires, grants]
            };
            let header = ["ID", "OWNER", "STATE", "EXPIRES", "GRANTS"];
            table(out, header, tokens.iter().map(row))
        }
    }
}

/// Prints a new token: its secret to standard output, the rest to standard error. So a redirected
/// output contains only what a client needs.
fn print_secret(
    token: &v1::Token,
    secret: &str,
    connection: &Connection,
    io: &mut Io,
) -> Result<(), Failure> {
    match connection.output {
        Some(format @ (Format::Json | Format::Jsonl)) => {
            let token = TokenJson::new(token, Some(secret), connection.key_encoding);
            json(&mut io.out, format, &token)?;
        }
        Some(Format::Table | Format::Raw) | None => {
            writeln!(io.out, "{secret}")?;
            let (id, owner) = (&token.id, &token.owner);
            let expires = show_timestamp(token.expire_time);
            writeln!(
                io.err,
                "token {id} of user `{owner}` expires at {expires}; its secret cannot be shown again"
            )?;
        }
    }
    Ok(())
}

#[derive(Serialize)]
struct CheckJson<'a> {
    allowed: bool,
    subject: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    grant: Option<String>,
    roles: &'a [String],
}

fn print_check(
    reply: &v1::CheckAccessResponse,
    format: Format,
    keys: KeyEncoding,
    out: &mut dyn Write,
) -> std::io::Result<()> {
    let v1::CheckAccessResponse { allowed, subject, grant, roles } = reply;
    let grant = grant.as_ref().map(|grant| show_grant(grant, keys));
    match format {
        Format::Json | Format::Jsonl => {
            json(out, format, &CheckJson { allowed: *allowed, subject, grant, roles })
        }
        Format::Raw => writeln!(out, "{allowed}"),
        Format::Table => match grant {
            None => writeln!(out, "no: {subject} has no grant for this"),
            Some(grant) if roles.is_empty() => writeln!(out, "yes: {subject} has `{grant}`"),
            Some(grant) => {
                writeln!(out, "yes: {subject} has `{grant}` by role {}", roles.join(", "))
            }
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_grants_of_the_role_can_be_revoked() {
        let keys = KeyEncoding::Utf8;
        let grants = |texts: &[&str]| -> Vec<v1::Grant> {
            texts.iter().map(|text| parse_grant(text, keys).unwrap()).collect()
        };
        let role = v1::Role { name: "app".to_owned(), grants: grants(&["write:carts", "observe"]) };
        assert!(check_granted(&role, &grants(&["observe"]), keys).is_ok());
        let refused = check_granted(&role, &grants(&["observe", "write:carts:a"]), keys);
        let text = "role `app` has no grant `write:carts:a`, so nothing was revoked; its grants: \
                    write:carts observe";
        assert!(matches!(refused, Err(Failure::Other(problem)) if problem == text));
    }

    #[test]
    fn grants_are_shown_as_they_are_written() {
        for text in
            ["read:carts", "write:*", "read:carts:a:b", "observe", "operate", "backup", "admin"]
        {
            let grant = parse_grant(text, KeyEncoding::Utf8).expect("valid");
            assert_eq!(show_grant(&grant, KeyEncoding::Utf8), text);
        }
        let hex = parse_grant("read:carts:ff00", KeyEncoding::Hex).expect("valid");
        assert_eq!(&hex.key_prefix[..], b"\xff\x00");
        assert!(parse_grant("drop:carts", KeyEncoding::Utf8).is_err());
    }
}
