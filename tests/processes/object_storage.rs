//! Backups in an object storage with the S3 API, which runs in this process.

mod follower;
mod stores;

use std::{
    net::SocketAddr,
    path::PathBuf,
    sync::{Arc, Mutex},
};

use hyper_util::{
    rt::{TokioExecutor, TokioIo},
    server::conn::auto::Builder,
};
use s3s::{
    S3Result,
    access::{S3Access, S3AccessContext},
    auth::SimpleAuth,
    s3_error,
    service::{S3Service, S3ServiceBuilder},
};
use s3s_fs::FileSystem;
use tempfile::TempDir;
use tokio::{
    net::TcpListener,
    task::{JoinHandle, JoinSet},
};
use tombolo_testing::{
    Invocation, Server, Writing, free_ports, metric_at,
    sample::{check, fill},
    tombolo, wait_until,
};

const BUCKET: &str = "bucket";
const PLACE: &str = "s3://bucket/tombolo";
const SECRET: &str = "secret";

/// The objects of backups that were written, in order.
#[derive(Debug, Default)]
struct Writes {
    objects: Vec<String>,
    /// Further writes get no response.
    limit: Option<usize>,
    /// How this store differs from others.
    rule: Option<Rule>,
    /// The directory of the bucket, if the next index is to lose the part that was written before it.
    loses_from: Option<PathBuf>,
}

/// Refuses a request, or lets it pass.
type Rule = fn(&S3AccessContext<'_>) -> S3Result<()>;

struct Recorder(Arc<Mutex<Writes>>);

impl Recorder {
    /// Returns false if the write gets no response.
    fn record(&self, object: &str) -> bool {
        let mut writes = self.0.lock().expect("no test panicked here");
        let is_open = writes.limit.is_none_or(|limit| writes.objects.len() < limit);
        if let Some(bucket) = writes.loses_from.take_if(|_| object.ends_with("/index")) {
            let part = writes.objects.last().expect("a part");
            std::fs::remove_file(bucket.join(part)).expect("removed");
        }
        if is_open {
            writes.objects.push(object.to_owned());
        }
        is_open
    }
}

#[tonic::async_trait]
impl S3Access for Recorder {
    async fn check(&self, context: &mut S3AccessContext<'_>) -> S3Result<()> {
        if context.credentials().is_none() {
            return Err(s3_error!(AccessDenied));
        }
        let rule = self.0.lock().expect("no test panicked here").rule;
        rule.map_or(Ok(()), |rule| rule(context))?;
        if let ("PutObject", Some((_, object))) =
            (context.s3_op().name(), context.s3_path().as_object())
            && !object.contains("/claim-")
            && !self.record(object)
        {
            std::future::pending::<()>().await;
        }
        Ok(())
    }
}

struct Storage {
    directory: TempDir,
    address: SocketAddr,
    writes: Arc<Mutex<Writes>>,
    server: JoinHandle<()>,
}

impl Storage {
    async fn start() -> Self {
        let directory = TempDir::new().expect("a directory");
        std::fs::create_dir(directory.path().join(BUCKET)).expect("created");
        // Reserved, because the storage returns to it after an outage.
        let address = free_ports(1);
        let mut storage =
            Self { directory, address, writes: Arc::default(), server: tokio::spawn(async {}) };
        storage.resume().await;
        storage
    }

    /// Starts the server with the present objects.
    async fn resume(&mut self) {
        let listener = TcpListener::bind(self.address).await.expect("a free port");
        let files = FileSystem::new(self.directory.path()).expect("a directory");
        let mut service = S3ServiceBuilder::new(files);
        service.set_auth(SimpleAuth::from_single("key", SECRET));
        service.set_access(Recorder(Arc::clone(&self.writes)));
        self.server = tokio::spawn(serve(listener, service.build()));
    }

    /// Closes the port and all connections.
    async fn stop(&mut self) {
        self.server.abort();
        (&mut self.server).await.expect_err("it was running");
    }

    fn written(&self) -> Vec<String> {
        self.writes.lock().expect("no test panicked here").objects.clone()
    }

    fn limit_writes(&self, limit: Option<usize>) {
        self.writes.lock().expect("no test panicked here").limit = limit;
    }

    fn set_rule(&self, rule: Option<Rule>) {
        self.writes.lock().expect("no test panicked here").rule = rule;
    }

    /// Prepares `tombolo backup` for this storage.
    fn command(&self, arguments: &[&str], server: &Server) -> Invocation {
        let command = tombolo("backup").args(arguments).at(&server.address());
        with_storage(command, &self.address.to_string())
    }

    async fn succeeds(&self, arguments: &[&str], server: &Server) -> String {
        self.command(arguments, server).await.succeeds()
    }

    /// The names of the complete backups.
    async fn backups(&self, server: &Server) -> Vec<String> {
        let list = self.command(&["list", PLACE, "-o", "jsonl"], server).await.rows();
        list.iter().map(|backup| backup["name"].as_str().expect("a name").to_owned()).collect()
    }
}

async fn serve(listener: TcpListener, service: S3Service) {
    let http = Builder::new(TokioExecutor::new());
    let mut connections = JoinSet::new();
    while let Ok((stream, _)) = listener.accept().await {
        let connection = http.serve_connection(TokioIo::new(stream), service.clone()).into_owned();
        connections.spawn(async move { connection.await.ok() });
    }
}

/// Gives a command an endpoint and credentials, so that it looks for neither elsewhere.
pub(super) fn with_storage(command: Invocation, address: &str) -> Invocation {
    command.env("AWS_ENDPOINT", format!("http://{address}")).envs(&[
        ("AWS_ALLOW_HTTP", "true"),
        // Reading them is wasted on an endpoint without TLS.
        ("AWS_DISABLE_SYSTEM_CERTIFICATES", "true"),
        ("AWS_REGION", "us-east-1"),
        ("AWS_ACCESS_KEY_ID", "key"),
        ("AWS_SECRET_ACCESS_KEY", SECRET),
    ])
}

/// A region with data.
async fn start(data: &TempDir) -> Server {
    let server = Server::start(data.path().join("old"), None);
    fill(&server.client().await).await;
    server
}

#[tokio::test]
async fn an_object_storage_keeps_the_newest_backups_and_each_can_be_restored() {
    let (data, storage) = (TempDir::new().expect("a directory"), Storage::start().await);
    let old = start(&data).await;
    let mut created = Vec::new();
    for _ in 0..4 {
        storage.succeeds(&["create", PLACE, "--keep", "2"], &old).await;
        created.extend(storage.backups(&old).await.pop());
    }
    let kept = storage.backups(&old).await;
    assert_eq!(kept, created[2..]);
    for name in &kept {
        storage.succeeds(&["verify", PLACE, name], &old).await;
    }
    let new = Server::start(data.path().join("new"), None);
    let restored = new.client().await;
    storage.succeeds(&["restore", PLACE, &kept[0]], &new).await;
    check(&restored).await;

    let written = storage.written();
    let create = storage.command(&["create", PLACE], &old).env("AWS_SECRET_ACCESS_KEY", "wrong");
    create.await.fails(7, "SignatureDoesNotMatch");
    assert_eq!(storage.written(), written);
}

#[tokio::test]
async fn a_killed_backup_is_not_listed_and_its_repeat_is_complete() {
    let (data, storage) = (TempDir::new().expect("a directory"), Storage::start().await);
    let old = start(&data).await;
    // The first object, the part and the index of a shard, and the part of another one.
    storage.limit_writes(Some(4));
    let killed = storage.command(&["create", PLACE], &old).spawn();
    wait_until("it uploads", async || storage.written().len() == 4).await;
    drop(killed);
    assert!(storage.backups(&old).await.is_empty(), "it is incomplete");

    storage.limit_writes(None);
    storage.succeeds(&["create", PLACE], &old).await;
    assert_eq!(storage.backups(&old).await.len(), 1);
    storage.succeeds(&["verify", PLACE], &old).await;
}

#[tokio::test]
async fn a_region_serves_writes_while_its_object_storage_is_down() {
    let (data, mut storage) = (TempDir::new().expect("a directory"), Storage::start().await);
    let old = start(&data).await;
    let client = old.client().await;
    storage.succeeds(&["create", PLACE], &old).await;
    let before = storage.written().len();
    storage.limit_writes(Some(before + 4));
    let mut failing = storage.command(&["create", PLACE], &old).spawn();
    wait_until("it uploads", async || storage.written().len() == before + 4).await;
    let age = async || metric_at(&old.http(), "tombolo_backup_age_seconds").await;
    let age_before = age().await;
    let writing = Writing::start(&client);
    storage.stop().await;

    let errors = failing.end().await.fails(6, "attempt 2 of 8");
    assert!(errors.contains("/shard-"), "{errors}");
    let status = storage.command(&["status", "-o", "json"], &old).await.json();
    let backups = &status["regions"][0];
    assert_eq!(backups["complete"]["place"], PLACE);
    assert_eq!(backups["failed"]["place"], PLACE);
    assert!(age_before < age().await, "the failed attempt does not count");
    writing.finish().await;

    storage.limit_writes(None);
    storage.resume().await;
    assert_eq!(storage.backups(&old).await.len(), 1, "the second one is incomplete");
    storage.succeeds(&["verify", PLACE], &old).await;
    storage.succeeds(&["create", PLACE], &old).await;
    assert_eq!(storage.backups(&old).await.len(), 2);
}
