//! The driver of the Rust client. `clients/tests/README.md` defines its protocol.

use anyhow::{Context as _, Result, bail};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use futures::TryStreamExt as _;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tombolo_client::{
    Client, ClientConfig, Entry, Error, IndexValue, Keyspace, Mirror, Query, RegionEndpoints, Scan,
    Security, Session, TlsFiles, Token, TouchOutcome, Transaction, proto::Rule,
};

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Request {
    id: u64,
    call: String,
    client: u64,
    session: Option<u64>,
    mirror: u64,
    namespace: String,
    endpoints: Vec<String>,
    regions: Vec<(String, Vec<String>)>,
    timeout_ms: u64,
    token_file: Option<PathBuf>,
    if_absent: bool,
    pause_ms: u64,
    meanwhile: Vec<(String, Option<String>)>,
    ca: Option<PathBuf>,
    server_name: Option<String>,
    token: Option<String>,
    key: String,
    value: String,
    ttl_ms: Option<u64>,
    amount: String,
    idempotency_key: Option<String>,
    request_id: String,
    prefix: String,
    delimiter: String,
    reverse: bool,
    limit: u64,
    after: String,
    changes: Vec<(String, i64)>,
    saved: Option<String>,
    index: String,
    equal: Vec<Value>,
    bounds: BTreeMap<String, Value>,
    text_prefix: Option<String>,
    tag: String,
    start_after: Option<Position>,
    allow_incomplete: bool,
}

#[derive(Deserialize)]
struct Position {
    values: Vec<Value>,
    key: String,
}

/// Objects by the id of the request that has created them.
struct Handles<T>(Mutex<BTreeMap<u64, T>>);

impl<T: Clone> Handles<T> {
    fn new() -> Self {
        Self(Mutex::default())
    }

    fn add(&self, id: u64, object: T) -> Value {
        self.0.lock().insert(id, object);
        json!(id)
    }

    fn get(&self, id: u64) -> Result<T> {
        self.0.lock().get(&id).cloned().with_context(|| format!("unknown handle {id}"))
    }
}

struct Driver {
    clients: Handles<Client>,
    sessions: Handles<Session>,
    mirrors: Handles<Mirror>,
}

impl Driver {
    async fn run(&self, request: &Request) -> Result<Value> {
        Ok(match request.call.as_str() {
            "connect" => {
                self.clients.add(request.id, Box::pin(Client::connect(config(request)?)).await?)
            }
            "ensure_namespace" => {
                let client = self.clients.get(request.client)?;
                Box::pin(client.ensure_namespace(&request.namespace, Rule::Counter)).await?;
                Value::Null
            }
            "session" => {
                let token = URL_SAFE_NO_PAD.decode(request.saved.as_deref().unwrap_or_default())?;
                self.sessions.add(request.id, Session::from_token(token))
            }
            "save_session" => {
                let session = self.sessions.get(request.session.unwrap_or_default())?;
                json!(URL_SAFE_NO_PAD.encode(session.token()))
            }
            "mirror" => {
                let mut mirror = self.keys(request)?.mirror().prefix(bytes(&request.prefix)?);
                if let Some(saved) = &request.saved {
                    mirror = mirror.resume(saved.as_str());
                }
                self.mirrors.add(request.id, mirror.await?)
            }
            "mirror_entries" => {
                let entries = self.mirrors.get(request.mirror)?.entries();
                entries.iter().map(|(key, value)| json!([text(key), text(value)])).collect()
            }
            "save_mirror" => json!(self.mirrors.get(request.mirror)?.save()),
            "close_mirror" => {
                self.mirrors.0.lock().remove(&request.mirror);
                Value::Null
            }
            _ => Box::pin(run_on_keys(self.keys(request)?, request)).await?,
        })
    }

    fn keys(&self, request: &Request) -> Result<Keyspace> {
        let keys = self.clients.get(request.client)?.namespace(request.namespace.as_str());
        Ok(match request.session {
            Some(session) => keys.with_session(&self.sessions.get(session)?),
            None => keys,
        })
    }
}

async fn run_on_keys(keys: Keyspace, request: &Request) -> Result<Value> {
    let (key, ttl) = (bytes(&request.key)?, request.ttl_ms.map(Duration::from_millis));
    Ok(match request.call.as_str() {
        "get" => json!(keys.get(key).await?.try_value()?.map(|value| text(value))),
        "put" if request.if_absent => {
            let commit = keys.commit().check_absent(key.clone());
            json!(commit.put(key, bytes(&request.value)?).await?.committed)
        }
        "put" => {
            let mut put = keys.put(key, bytes(&request.value)?);
            if let Some(ttl) = ttl {
                put = put.ttl(ttl);
            }
            put.await?;
            Value::Null
        }
        "delete" => {
            keys.delete(key).await?;
            Value::Null
        }
        "touch" => {
            let outcome = keys.touch(key, ttl.unwrap_or_default()).await?;
            json!(matches!(outcome, TouchOutcome::Touched(_)))
        }
        "incr" => {
            let mut add = keys.add(key, request.amount.parse()?);
            if let Some(name) = &request.idempotency_key {
                add = add.idempotency_key(name);
            }
            if let Some((client, number)) = request.request_id.split_once('-') {
                let id =
                    tombolo_client::RequestId { client: client.parse()?, number: number.parse()? };
                add = add.request_id(id);
            }
            json!(add.await?.sum.map(|sum| sum.to_string()))
        }
        "counter" => json!(keys.get(key).await?.counter().to_string()),
        "scan" => entries(&Box::pin(scan(&keys, request)?.collect()).await?),
        "page" => {
            let scan = scan(&keys, request)?.limit(request.limit).after(request.after.as_str());
            let page = Box::pin(scan.page()).await?;
            json!({ "entries": entries(&page.entries), "next": page.next })
        }
        "query" => {
            let (mut hits, mut found) = (query(&keys, request)?.stream(), Vec::new());
            while let Some(entry) = hits.try_next().await? {
                found.push(entry);
            }
            json!({ "entries": entries(&found), "incomplete": hits.is_incomplete() })
        }
        "query_page" => {
            let page = Box::pin(query(&keys, request)?.page()).await?;
            let found = entries(&page.entries);
            json!({ "entries": found, "incomplete": page.incomplete, "next": page.next })
        }
        "sums" => {
            let entries = Box::pin(scan(&keys, request)?.collect()).await?;
            let sum = |entry: &Entry| match entry.versions[0].typed {
                Some(tombolo_client::Value::Counter(sum)) => Some(sum.to_string()),
                _ => None,
            };
            json!(Vec::from_iter(entries.iter().map(sum)))
        }
        "transaction" | "book" => {
            let (keys, mut runs) = (&keys, 0);
            let function = |attempt| {
                runs += 1;
                transact(keys, attempt, request, runs)
            };
            keys.transaction(function).await?
        }
        call => bail!("unknown call `{call}`"),
    })
}

async fn transact(
    keys: &Keyspace,
    attempt: Transaction,
    request: &Request,
    runs: u32,
) -> Result<Value> {
    let result = match request.call.as_str() {
        "book" => json!({ "found": Box::pin(book(&attempt, request)).await?, "runs": runs }),
        _ => json!(change(&attempt, &request.changes).await?),
    };
    for (key, value) in request.meanwhile.iter().filter(|_| runs == 1) {
        match value {
            Some(value) => drop(keys.put(bytes(key)?, bytes(value)?).await?),
            None => drop(keys.delete(bytes(key)?).await?),
        }
    }
    tokio::time::sleep(Duration::from_millis(request.pause_ms)).await;
    Ok(result)
}

async fn book(attempt: &Transaction, request: &Request) -> Result<Value> {
    let scan = attempt.scan(bytes(&request.prefix)?).limit(request.limit.try_into()?);
    let found = if request.reverse { scan.reverse() } else { scan }.await?;
    if found.len() < request.amount.parse()? {
        attempt.put(bytes(&request.key)?, "booked");
    }
    Ok(entries(&found))
}

async fn change(attempt: &Transaction, changes: &[(String, i64)]) -> Result<Vec<i64>> {
    let mut balances = Vec::new();
    for &(ref key, amount) in changes {
        let key = bytes(key)?;
        let stored = Box::pin(attempt.get(key.clone())).await?;
        let balance = stored.map_or(Ok(0), |value| text(&value).parse::<i64>())?;
        if amount != 0 {
            attempt.put(key, (balance + amount).to_string());
        }
        balances.push(balance);
    }
    Ok(balances)
}

fn config(request: &Request) -> Result<ClientConfig> {
    let token = request.token.as_deref().map(Token::new);
    let mut config = ClientConfig {
        endpoints: request.endpoints.clone(),
        deadline: Duration::from_millis(request.timeout_ms),
        regions: request.regions.iter().map(|(name, it)| RegionEndpoints::new(name, it)).collect(),
        token: token.or_else(|| request.token_file.as_ref().map(Token::from_file)),
        ..Default::default()
    };
    if let Some(ca) = request.ca.clone() {
        let security = Security::of_client(TlsFiles { ca, identity: None })?;
        config.security = security.to_server(request.server_name.as_deref());
    }
    Ok(config)
}

fn scan(keys: &Keyspace, request: &Request) -> Result<Scan> {
    let scan = keys.scan().prefix(bytes(&request.prefix)?).delimiter(bytes(&request.delimiter)?);
    Ok(if request.reverse { scan.reverse() } else { scan })
}

fn query(keys: &Keyspace, request: &Request) -> Result<Query> {
    let query = keys.query(request.index.as_str()).tag(bytes(&request.tag)?);
    let query = query.limit(request.limit).after(request.after.as_str());
    let mut query = request.equal.iter().map(index_value).fold(query, Query::equal);
    for (name, bound) in &request.bounds {
        let value = index_value(bound);
        query = match name.as_str() {
            "at_least" => query.at_least(value),
            "greater_than" => query.greater_than(value),
            "at_most" => query.at_most(value),
            "less_than" => query.less_than(value),
            _ => bail!("unknown bound `{name}`"),
        };
    }
    if let Some(prefix) = &request.text_prefix {
        query = query.text_prefix(prefix.as_str());
    }
    if let Some(Position { values, key }) = &request.start_after {
        query = query.start_after(values.iter().map(index_value), bytes(key)?);
    }
    if request.allow_incomplete {
        query = query.allow_incomplete();
    }
    Ok(if request.reverse { query.reverse() } else { query })
}

fn index_value(value: &Value) -> IndexValue {
    match value {
        Value::Null => IndexValue::NULL,
        Value::Bool(is_true) => IndexValue::from(*is_true),
        Value::String(text) => IndexValue::from(text.as_str()),
        number => IndexValue::number(number["number"].as_str().unwrap_or_default()),
    }
}

fn entries(entries: &[Entry]) -> Value {
    let pair = |entry: &Entry| json!([text(&entry.key), entry.value().map(|value| text(value))]);
    entries.iter().map(pair).collect()
}

fn bytes(text: &str) -> Result<Vec<u8>> {
    text.chars().map(|it| u8::try_from(it).context("a character is not a byte")).collect()
}

fn text(bytes: &[u8]) -> String {
    bytes.iter().copied().map(char::from).collect()
}

fn describe(error: &anyhow::Error) -> Value {
    let of_client = error.downcast_ref::<Error>();
    let outcome = match of_client {
        None => "broken",
        Some(Error::Deadline { dot: Some(_), .. }) => "committed",
        Some(error) if error.outcome_unknown() => "unknown",
        Some(_) => "not_applied",
    };
    let reason = of_client.and_then(Error::reason);
    json!({ "message": error.to_string(), "reason": reason, "outcome": outcome })
}

#[tokio::main(worker_threads = 2)]
async fn main() -> Result<()> {
    let (clients, sessions, mirrors) = (Handles::new(), Handles::new(), Handles::new());
    let driver = Arc::new(Driver { clients, sessions, mirrors });
    let mut lines = BufReader::new(tokio::io::stdin()).lines();
    while let Some(line) = lines.next_line().await? {
        let request: Request = serde_json::from_str(&line)?;
        let driver = Arc::clone(&driver);
        tokio::spawn(async move {
            let reply = match Box::pin(driver.run(&request)).await {
                Ok(result) => json!({ "id": request.id, "result": result }),
                Err(error) => json!({ "id": request.id, "error": describe(&error) }),
            };
            std::io::stdout().write_all(format!("{reply}\n").as_bytes())
        });
    }
    Ok(())
}
