//! Selects the cluster that a command connects to.
//!
//! In order of precedence: `--endpoint`, `--context`, `TOMBOLO_ENDPOINTS`, `TOMBOLO_CONTEXT`, the
//! file's `current` context, `127.0.0.1:7101`. With both options, only the endpoints of the context are
//! replaced.
//!
//! Each of them can list several regions: in `us=a:1,b:1,eu=c:1`, a name applies to the addresses up to
//! the next name.

use crate::exit::Failure;
use crate::io::Io;
use crate::output::{Format, KeyEncoding};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tombolo_client::{
    Admin, ChannelSecurity, Client, ClientConfig, Error, Keyspace, RegionEndpoints, Security,
    TlsFiles, Token,
};
use tombolo_text::{SMALL_FILE_BYTES_MAX, printable};

const DEFAULT_ENDPOINT: &str = "127.0.0.1:7101";
pub(crate) const DEFAULT_NAMESPACE: &str = "default";
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);
const CONNECT_PAUSE: Duration = Duration::from_millis(200);
/// How often a command says that it still waits for its first connection.
const NOTICE_INTERVAL: Duration = Duration::from_secs(60);

/// Whether a first connection that has failed may succeed later with the same options.
fn may_be_outage(error: &Error) -> bool {
    let is_of_tls = |cause: &str| cause.contains("requires TLS") || cause.contains("certificate ");
    error.is_retryable() && !error.to_string().split("; ").all(is_of_tls)
}

/// Connection and output options.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct Connection {
    /// Nodes of one region, as host:port; repeat or separate by commas. For several regions, in the
    /// order of preference: us=host:port,eu=host:port [env: TOMBOLO_ENDPOINTS]
    #[arg(short, long, value_name = "ADDRESS", value_delimiter = ',', help_heading = "Connection")]
    pub endpoint: Vec<String>,
    /// A connection from the contexts file [env: TOMBOLO_CONTEXT]
    #[arg(long, value_name = "NAME", help_heading = "Connection")]
    pub context: Option<String>,
    /// Certificates of the authorities to trust (PEM); turns on TLS [env: TOMBOLO_CA]
    #[arg(long, value_name = "FILE", help_heading = "Connection")]
    pub ca: Option<PathBuf>,
    /// Certificate that identifies you (PEM) [env: TOMBOLO_CERT]
    #[arg(long, value_name = "FILE", help_heading = "Connection")]
    pub cert: Option<PathBuf>,
    /// Private key of the certificate (PEM) [env: TOMBOLO_KEY]
    // Commands have arguments with the id `key`.
    #[arg(id = "key_file", long = "key", value_name = "FILE", help_heading = "Connection")]
    pub key: Option<PathBuf>,
    /// Name that the servers' certificates have, if not their host [env: TOMBOLO_SERVER_NAME]
    #[arg(long, value_name = "NAME", help_heading = "Connection")]
    pub server_name: Option<String>,
    /// A file with a token, instead of a certificate [env: TOMBOLO_TOKEN, the token itself]
    #[arg(long, value_name = "FILE", help_heading = "Connection")]
    pub token_file: Option<PathBuf>,
    /// Namespace [default: that of the context, else "default"]
    #[arg(short, long, value_name = "NAME", help_heading = "Connection")]
    pub namespace: Option<String>,
    /// Timeout of each call, including retries [default: 5s; load and dump: 30s]
    #[arg(long, value_name = "DURATION", value_parser = tombolo_text::parse_duration, help_heading = "Connection")]
    pub timeout: Option<Duration>,
    /// Output format [default: table on a terminal, else jsonl]
    #[arg(short, long, value_enum, value_name = "FORMAT", help_heading = "Output")]
    pub output: Option<Format>,
    /// Encoding of keys on the command line and in output
    #[arg(long, value_enum, value_name = "ENCODING", default_value_t, help_heading = "Output")]
    pub key_encoding: KeyEncoding,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Contexts {
    current: Option<String>,
    contexts: BTreeMap<String, Context>,
    /// Where the file is.
    #[serde(skip)]
    path: PathBuf,
}

/// A connection in the contexts file. Relative paths begin at its directory, and `~` is the home
/// directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
struct Context {
    endpoints: Vec<String>,
    namespace: Option<String>,
    ca: Option<PathBuf>,
    cert: Option<PathBuf>,
    key: Option<PathBuf>,
    server_name: Option<String>,
    token_file: Option<PathBuf>,
}

impl Context {
    fn of(endpoints: Vec<String>) -> Self {
        Self { endpoints, ..Self::default() }
    }
}

/// What the options select.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Target {
    pub(crate) endpoints: Vec<String>,
    pub(crate) namespace: String,
    /// The certificates to use, if connections are encrypted.
    tls: Option<TlsFiles>,
    /// The name in the servers' certificates, if not their host.
    pub(crate) server_name: Option<String>,
    /// The file with the context's token.
    token_file: Option<PathBuf>,
}

impl Connection {
    /// The output format, unless `--output` sets it.
    pub(crate) fn format(&self, io: &Io) -> Format {
        self.output.unwrap_or(if io.out_is_tty { Format::Table } else { Format::Jsonl })
    }

    pub(crate) fn resolve(&self, io: &Io) -> Result<Target, Failure> {
        let context = self.context(io)?;
        let file = |flag: &Option<PathBuf>, variable, file: Option<PathBuf>| {
            let given = flag.as_deref().or_else(|| io.env(variable).map(Path::new));
            given.map(|path| expand_home(path, io)).or(file)
        };
        let ca = file(&self.ca, "TOMBOLO_CA", context.ca);
        let cert = file(&self.cert, "TOMBOLO_CERT", context.cert);
        let key = file(&self.key, "TOMBOLO_KEY", context.key);
        let tls = match (ca, cert, key) {
            (Some(ca), None, None) => Some(TlsFiles { ca, identity: None }),
            (Some(ca), Some(cert), Some(key)) => Some(TlsFiles { ca, identity: Some((cert, key)) }),
            (None, None, None) => None,
            (None, ..) => {
                let text = "--cert and --key need --ca, the authorities to trust";
                return Err(Failure::Usage(text.to_owned()));
            }
            (Some(_), ..) => {
                let text = "--cert and --key belong together: give both or none";
                return Err(Failure::Usage(text.to_owned()));
            }
        };
        let server_name = self.server_name.clone();
        let server_name = server_name.or_else(|| io.env("TOMBOLO_SERVER_NAME").map(str::to_owned));
        Ok(Target {
            endpoints: context.endpoints,
            namespace: (self.namespace.clone().or(context.namespace))
                .unwrap_or_else(|| DEFAULT_NAMESPACE.into()),
            tls,
            server_name: server_name.or(context.server_name),
            token_file: context.token_file,
        })
    }

    /// The selected context, or one that has only endpoints.
    fn context(&self, io: &Io) -> Result<Context, Failure> {
        let endpoints = || self.endpoint.clone();
        match &self.context {
            Some(name) if self.endpoint.is_empty() => return read_contexts(io)?.named(name, io),
            Some(name) => {
                let context = read_contexts(io)?.named(name, io)?;
                return Ok(Context { endpoints: endpoints(), ..context });
            }
            None if !self.endpoint.is_empty() => return Ok(Context::of(endpoints())),
            None => {}
        }
        if let Some(list) = selecting(io, "TOMBOLO_ENDPOINTS")? {
            return Ok(Context::of(list.split(',').map(|it| it.trim().to_owned()).collect()));
        }
        if let Some(name) = selecting(io, "TOMBOLO_CONTEXT")? {
            return read_contexts(io)?.named(name, io);
        }
        let contexts = read_contexts(io)?;
        match contexts.current.clone() {
            Some(name) => contexts.named(&name, io),
            None => Ok(Context::of(vec![DEFAULT_ENDPOINT.into()])),
        }
    }

    /// Connects to the region. `timeout` is the default for `--timeout`.
    pub(crate) async fn connect(
        &self,
        io: &Io,
        timeout: Option<Duration>,
    ) -> Result<(Client, Keyspace), Failure> {
        let (config, namespace) = self.client_config(io, timeout)?;
        // `run` installs the signal handlers at a command's first wait. On a busy machine, every reply may be
        // there before it is awaited.
        tokio::task::yield_now().await;
        let client = Client::connect(config).await.map_err(Failure::of_connecting)?;
        let keys = client.namespace(namespace);
        Ok((client, keys))
    }

    pub(crate) async fn admin(&self, io: &Io) -> Result<Admin, Failure> {
        Ok(self.connect(io, None).await?.0.admin())
    }

    /// Like [`Self::connect`], but tries for at least `wait` during an outage.
    /// A wrong address looks the same, so it says why it waits.
    pub(crate) async fn wait_for_connection(
        &self,
        io: &mut Io,
        wait: Duration,
    ) -> Result<Keyspace, Failure> {
        let (config, namespace) = self.client_config(io, None)?;
        let (begun, mut next_notice) = (Instant::now(), Duration::ZERO);
        loop {
            let failure = match Client::connect(config.clone()).await {
                Ok(client) => return Ok(client.namespace(namespace)),
                Err(error) if may_be_outage(&error) && begun.elapsed() < wait => {
                    Failure::of_connecting(error)
                }
                Err(error) => return Err(Failure::of_connecting(error)),
            };
            if next_notice <= begun.elapsed() {
                next_notice = begun.elapsed() + NOTICE_INTERVAL;
                // A closed standard error does not end the wait.
                writeln!(io.err, "waiting: {}", printable(&failure.to_string())).ok();
            }
            tokio::time::sleep(CONNECT_PAUSE).await;
        }
    }

    /// The configuration with which [`Self::connect`] connects, and the namespace.
    pub(crate) fn client_config(
        &self,
        io: &Io,
        timeout: Option<Duration>,
    ) -> Result<(ClientConfig, String), Failure> {
        let target = self.resolve(io)?;
        let security = match target.tls {
            Some(files) => Security::of_client(files)
                .map_err(|error| Failure::Usage(error.to_string()))?
                .to_server(target.server_name.as_deref()),
            None => ChannelSecurity::default(),
        };
        let (endpoints, regions) = group_by_region(target.endpoints)?;
        for endpoint in endpoints.iter().chain(regions.iter().flat_map(|it| &it.endpoints)) {
            tombolo_net::check_scheme(endpoint, &security)
                .map_err(|error| Failure::Usage(format!("{error}; use --ca or --context")))?;
        }
        // An empty variable is an invalid token. Otherwise, a script whose token is missing would
        // run with the rights of the certificate.
        let token = match (&self.token_file, io.env.get("TOMBOLO_TOKEN")) {
            (Some(path), _) => Some(Token::from_file(expand_home(path, io))),
            (None, Some(text)) => Some(Token::new(text)),
            (None, None) => target.token_file.map(Token::from_file),
        };
        if let Some(Err(error)) = token.as_ref().map(Token::check) {
            return Err(Failure::Usage(error.to_string()));
        }
        let config = ClientConfig {
            endpoints,
            regions,
            security,
            token,
            deadline: self.timeout.or(timeout).unwrap_or(DEFAULT_TIMEOUT),
            ..ClientConfig::default()
        };
        Ok((config, target.namespace))
    }
}

/// A variable that selects the cluster. It must not be empty: a script whose value is missing would otherwise run
/// against the `current` context.
fn selecting<'a>(io: &'a Io, variable: &str) -> Result<Option<&'a str>, Failure> {
    match io.env.get(variable).map(String::as_str) {
        Some("") => {
            Err(Failure::Usage(format!("{variable} is empty; give it a value, or unset it")))
        }
        value => Ok(value),
    }
}

/// Splits a list into the endpoints without a region, and the regions. One of them is empty.
fn group_by_region(list: Vec<String>) -> Result<(Vec<String>, Vec<RegionEndpoints>), Failure> {
    let (mut endpoints, mut regions) = (Vec::new(), Vec::<RegionEndpoints>::new());
    let mut current = None;
    for item in list {
        let address = match item.split_once('=') {
            Some((name, address)) if !name.contains([':', '/']) => {
                let known = regions.iter().position(|region| region.name == name);
                current = known.or(Some(regions.len()));
                if known.is_none() {
                    regions.push(RegionEndpoints { name: name.to_owned(), ..Default::default() });
                }
                address.to_owned()
            }
            Some(_) | None => item,
        };
        current.map_or(&mut endpoints, |index| &mut regions[index].endpoints).push(address);
    }
    match endpoints.first() {
        Some(address) if !regions.is_empty() => Err(Failure::Usage(format!(
            "`{address}` has no region, but other endpoints have one; write REGION={address}"
        ))),
        Some(_) | None => Ok((endpoints, regions)),
    }
}

impl Contexts {
    fn named(mut self, name: &str, io: &Io) -> Result<Context, Failure> {
        let Some(mut context) = self.contexts.remove(name) else {
            let names: Vec<&str> = self.contexts.keys().map(String::as_str).collect();
            return Err(Failure::Usage(format!(
                "no context `{name}` in {} (available: {})",
                self.path.display(),
                if names.is_empty() { "none".into() } else { names.join(", ") }
            )));
        };
        let directory = self.path.parent().unwrap_or(&self.path);
        let files = [&mut context.ca, &mut context.cert, &mut context.key, &mut context.token_file];
        for file in files.into_iter().flatten() {
            *file = directory.join(expand_home(file, io));
        }
        Ok(context)
    }
}

/// Shells do not expand `~` in files, in quotes, or after `--option=`.
fn expand_home(path: &Path, io: &Io) -> PathBuf {
    tombolo_text::expand_home(path, io.env("HOME").map(Path::new))
}

fn read_contexts(io: &Io) -> Result<Contexts, Failure> {
    let configured =
        selecting(io, "TOMBOLO_CONTEXTS_FILE")?.map(|it| expand_home(Path::new(it), io));
    let default = || io.config_dir().map(|dir| dir.join("tombolo").join("contexts.toml"));
    let Some(path) = configured.clone().or_else(default) else {
        return Ok(Contexts { path: "contexts.toml".into(), ..Contexts::default() });
    };
    let text = match tombolo_text::read_text(&path, SMALL_FILE_BYTES_MAX) {
        Ok(text) => text,
        Err(error) if error.is_not_found() && configured.is_none() => {
            return Ok(Contexts { path, ..Contexts::default() });
        }
        Err(error) => return Err(Failure::Usage(format!("{}: {error}", path.display()))),
    };
    let file: Contexts = toml::from_str(&text).map_err(|error: toml::de::Error| {
        // Only the position: the lines after it quote the file, which may have a token.
        let report = error.to_string();
        let position = report.lines().next().filter(|_| error.span().is_some());
        let position = position.unwrap_or("TOML parse error");
        let hint = error.span().and_then(|span| tombolo_text::lookalike_hint(&text, span.start));
        let hint = hint.map(|hint| format!("; {hint}")).unwrap_or_default();
        let message = printable(error.message());
        Failure::Usage(format!("{}: {position}: {message}{hint}", path.display()))
    })?;
    Ok(Contexts { path, ..file })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_region_applies_to_the_addresses_up_to_the_next_one() {
        let group = |list: &str| group_by_region(list.split(',').map(str::to_owned).collect()).ok();
        assert_eq!(group("a:1,b:1"), Some((vec!["a:1".into(), "b:1".into()], vec![])));
        let us = RegionEndpoints::new("us", ["a:1", "b:1", "d:1"]);
        let regions = vec![us, RegionEndpoints::new("eu", ["https://c:1"])];
        assert_eq!(group("us=a:1,b:1,eu=https://c:1,us=d:1"), Some((vec![], regions)));
        assert_eq!(group("a:1,eu=c:1"), None);
    }
}
