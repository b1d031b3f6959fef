//! Reads the `AWS_` variables of the environment.
//!
//! `object_store` panics if a value does not fit into a URL or a header, so they are checked here.

use std::ffi::OsString;

use object_store::{
    ClientConfigKey as ClientKey,
    aws::{AmazonS3Builder, AmazonS3ConfigKey as Key},
    client::{HttpRequest, HttpRequestBody},
};
use tombolo_text::{SMALL_FILE_BYTES_MAX, parse_duration};
use url::Url;

use super::http::{STALL_TIMEOUT, parse_flag};
use crate::place::is_plain_name;

/// The default of `AWS_TIMEOUT`, which limits whole requests. The builder has no text for "none".
const NO_TIMEOUT: &str = "1year";

pub(super) struct Settings {
    pub(super) builder: AmazonS3Builder,
    /// Otherwise, credentials come from a service of the machine.
    pub(super) has_keys: bool,
}

impl Settings {
    /// The errors name a variable, but never show its value.
    pub(super) fn read(
        variables: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Result<Self, String> {
        let mut builder = AmazonS3Builder::new()
            .with_config(Key::Client(ClientKey::Timeout), NO_TIMEOUT)
            .with_config(Key::Client(ClientKey::ReadTimeout), STALL_TIMEOUT);
        for (name, value) in variables {
            let name = name.to_string_lossy();
            let lower = name.to_ascii_lowercase();
            let Some(key) = lower.parse().ok().filter(|_| lower.starts_with("aws_")) else {
                continue;
            };
            let value = value.to_str().ok_or_else(|| format!("{name} is not UTF-8"))?;
            // Values often come from files.
            let value = value.trim_start_matches('\u{feff}').trim();
            if let Some(value) = check(key, value).map_err(|it| format!("{name} {it}"))? {
                builder = builder.with_config(key, value);
            }
        }
        let get = |key| builder.get_config_value(&key);
        let has_keys = match (get(Key::AccessKeyId), get(Key::SecretAccessKey)) {
            (Some(_), None) => return Err("AWS_SECRET_ACCESS_KEY is not set".to_owned()),
            (None, Some(_)) => return Err("AWS_ACCESS_KEY_ID is not set".to_owned()),
            (id, _) => id.is_some(),
        };
        let allows_http = get(Key::Client(ClientKey::AllowHttp)).and_then(|it| parse_flag(&it));
        let endpoint = get(Key::S3Endpoint).or_else(|| get(Key::Endpoint));
        if endpoint.as_ref().is_some_and(|it| it.starts_with("http:")) && allows_http != Some(true)
        {
            return Err("the endpoint is not encrypted: use https://, or set AWS_ALLOW_HTTP=true"
                .to_owned());
        }
        // Amazon's host names contain the region. Other stores use any text.
        let is_in_host = endpoint.is_none() || !has_keys;
        if is_in_host && get(Key::Region).is_some_and(|it| !is_plain_name(&it)) {
            return Err("AWS_REGION is not the name of a region, such as eu-west-1".to_owned());
        }
        if let Some(file) = get(Key::ContainerAuthorizationTokenFile).filter(|_| !has_keys) {
            check_token_file(&file)
                .map_err(|it| format!("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE: {it}"))?;
        }
        Ok(Self { builder, has_keys })
    }
}

/// Returns the value to use; `None` if it counts as not set.
fn check(key: Key, value: &str) -> Result<Option<String>, String> {
    if value.is_empty() {
        return match key {
            // The backup would go to another store, or be written with other rights.
            Key::Endpoint | Key::S3Endpoint | Key::AccessKeyId | Key::SecretAccessKey => {
                Err("is empty".to_owned())
            }
            _ => Ok(None),
        };
    }
    if value.contains(char::is_control) && key != Key::Client(ClientKey::ProxyCaCertificate) {
        return Err("has several lines, or a control character".to_owned());
    }
    match key {
        Key::Endpoint | Key::S3Endpoint | Key::StsEndpoint | Key::MetadataEndpoint => {
            let url = parse_url(value)?;
            if url.query().is_some() || url.fragment().is_some() || url.password().is_some() {
                return Err("cannot have a password, ? or #".to_owned());
            }
            return Ok(Some(url.as_str().trim_end_matches('/').to_owned()));
        }
        Key::ContainerCredentialsFullUri => return Ok(Some(parse_url(value)?.into())),
        Key::ContainerCredentialsRelativeUri if !(value.starts_with('/') && is_uri(value)) => {
            return Err("is not the path of a URL".to_owned());
        }
        Key::Client(ClientKey::Timeout | ClientKey::ConnectTimeout | ClientKey::ReadTimeout) => {
            let duration = parse_duration(value).map_err(|it| format!("is invalid: {it}"))?;
            if duration.is_zero() {
                return Err("cannot be zero".to_owned());
            }
        }
        Key::Client(
            ClientKey::AllowHttp
            | ClientKey::AllowInvalidCertificates
            | ClientKey::NoSystemCertificates,
        ) if parse_flag(value).is_none() => return Err("must be true or false".to_owned()),
        _ => {}
    }
    Ok(Some(value.to_owned()))
}

fn parse_url(text: &str) -> Result<Url, String> {
    let is_valid = |url: &Url| matches!(url.scheme(), "http" | "https") && is_uri(url.as_str());
    let expected = "must be a URL that starts with https:// or http://, such as https://host:9000";
    Url::parse(text).ok().filter(is_valid).ok_or_else(|| expected.to_owned())
}

/// Requests allow fewer characters than [`Url`] does.
fn is_uri(text: &str) -> bool {
    let mut request = HttpRequest::new(HttpRequestBody::empty());
    text.parse().map(|uri| *request.uri_mut() = uri).is_ok()
}

/// `object_store` sends the whole file as a header.
fn check_token_file(file: &str) -> Result<(), String> {
    let token = tombolo_text::read(file, SMALL_FILE_BYTES_MAX).map_err(|it| it.to_string())?;
    if token.iter().any(u8::is_ascii_control) {
        return Err("the file must have only the token, without a line end".to_owned());
    }
    Ok(())
}
