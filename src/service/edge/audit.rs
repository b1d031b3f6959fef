//! Records calls in the audit log.
//!
//! The method table says which: operator commands always, reads and writes if the log is to have
//! those of their namespace, and other calls only if they are denied.
//!
//! An operator command has two lines, which both name its target (`targets`). It runs after the first
//! one, with the outcome `STARTED`, is on disk. If that fails, the command is refused, unless its
//! connection has no TLS: where everyone may do everything, the log protects nothing, and a full disk
//! must not lock operators out.
//!
//! Invariants:
//! * A read or write is recorded by the node that the client has called. The node to which it is forwarded
//!   records it again only if no certificate proves that.
//! * A call that is not recorded costs no allocation and no lock.
//! * Access control comes before this layer, and reports its refusals to
//!   `Auditor::record_denial`. Otherwise, callers without any rights could fill the log with the
//!   commands that they start.

use std::{
    cell::RefCell,
    net::SocketAddr,
    sync::Arc,
    task::{Context, Poll},
};

use futures::{
    FutureExt as _,
    future::{BoxFuture, Either, Join, Map, Ready, join, ready},
};
use tombolo_audit::{AuditConfig, AuditLog, Event};
use tombolo_net::{Caller, Principal, TlsError, code_name};
use tonic::{
    Code, Status,
    body::Body,
    codegen::http::{self, Extensions},
};
use tower::{Layer, Service};

use crate::{
    access,
    admission::outcome_of,
    forward::is_forwarded,
    methods::{Audit, Class, Method},
    reason::Reason,
    targets,
};

tokio::task_local! {
    /// Of the recorded call that this task is running.
    static NOTES: RefCell<Notes>;
}

/// What the handler of a call adds to the line with its outcome.
#[derive(Default)]
struct Notes {
    listed: Vec<String>,
    namespace: String,
    target: String,
}

/// Notes the namespace of the current call. Does nothing if the call is not recorded.
pub fn note_namespace(name: &str) {
    NOTES.try_with(|notes| notes.borrow_mut().namespace = targets::shown(name).to_owned()).ok();
}

/// Notes the namespaces whose keys the current call shows, for one that names none.
pub fn note_listed<'a>(names: impl IntoIterator<Item = &'a String>) {
    NOTES.try_with(|notes| notes.borrow_mut().listed.extend(names.into_iter().cloned())).ok();
}

/// Adds to the target of the current command what its request does not name, such as a new token.
pub fn note_target(kind: &str, name: &str) {
    let part = format!(" {kind}:{}", targets::shown(name));
    NOTES.try_with(|notes| notes.borrow_mut().target += &part).ok();
}

/// Decides which calls are recorded, and records them.
#[derive(Default)]
pub struct Auditor {
    /// `None` if nothing is recorded.
    log: Option<AuditLog>,
    data_namespaces: Vec<String>,
}

/// Who sent a request, and from where. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Origin {
    address: Option<SocketAddr>,
    /// `None` if the connection has no certificate.
    principal: Option<Arc<Principal>>,
    is_encrypted: bool,
    /// The caller according to access control, which also knows tokens and forwarded requests.
    identified: Option<access::Caller>,
}

impl Origin {
    /// The origin of a request with these extensions.
    pub fn of(extensions: &Extensions) -> Self {
        let connection = extensions.get::<Caller>().map(Self::from).unwrap_or_default();
        Self { identified: extensions.get().cloned(), ..connection }
    }

    fn event(&self, method: &'static str) -> Event {
        let identified = self.identified.as_ref().and_then(access::Caller::credential);
        let (caller, credential) = identified.unwrap_or_else(|| match self.principal.as_deref() {
            Some(Principal::User(name)) => (format!("user:{name}"), "certificate".into()),
            Some(Principal::Node { region, id }) => {
                (format!("node:{region}-{id}"), "certificate".into())
            }
            None => (String::new(), "".into()),
        });
        let address = self.address.map(|address| address.to_string()).unwrap_or_default();
        Event { caller, credential, address, method: method.into(), ..Event::default() }
    }
}

impl From<&Caller> for Origin {
    fn from(caller: &Caller) -> Self {
        let Caller { address, principal, is_encrypted, .. } = caller.clone();
        Self { address: Some(address), principal, is_encrypted, identified: None }
    }
}

/// How a call ended.
#[derive(Clone, Copy, Debug)]
pub struct Outcome {
    pub code: Code,
    pub reason: Option<Reason>,
}

impl Outcome {
    fn of<T>(result: &Result<T, Status>) -> Self {
        match result {
            Ok(_) => Self { code: Code::Ok, reason: None },
            Err(status) => Self { code: status.code(), reason: Reason::of(status) },
        }
    }

    fn is_denial(self) -> bool {
        matches!(self.code, Code::PermissionDenied | Code::Unauthenticated)
    }

    fn complete(self, event: Event) -> Event {
        let reason = self.reason.map_or("", Reason::as_str).into();
        Event { outcome: code_name(self.code).into(), reason, ..event }
    }
}

impl Auditor {
    /// Records calls in `log`, if there is one.
    pub fn new(log: Option<AuditLog>, config: &AuditConfig) -> Arc<Self> {
        Arc::new(Self { log, data_namespaces: config.data_namespaces.clone() })
    }

    /// Records that a connection was refused.
    pub fn record_connection_refusal(&self, address: SocketAddr, reason: &str) {
        if let Some(log) = &self.log {
            let origin = Origin { address: Some(address), ..Origin::default() };
            let event = origin.event("Connect");
            let outcome = code_name(Code::Unauthenticated).into();
            log.record_denial(Event { outcome, reason: reason.to_owned().into(), ..event });
        }
    }

    /// Records whether the node could load changed certificates.
    pub fn record_reload(&self, result: Result<(), &TlsError>) {
        if let Some(log) = &self.log {
            log.record(match result {
                Ok(()) => Event::of_node("CertificatesLoaded"),
                Err(error) => Event {
                    outcome: code_name(Code::FailedPrecondition).into(),
                    reason: error.to_string().into(),
                    ..Event::of_node("CertificatesRejected")
                },
            });
        }
    }

    /// Records that access control has refused a call.
    pub fn record_refusal(&self, name: &'static str, origin: &Origin, refusal: &Status) {
        let outcome = Outcome { code: refusal.code(), reason: Reason::of(refusal) };
        if let Some(log) = self.log.as_ref().filter(|_| outcome.is_denial()) {
            log.record_denial(outcome.complete(origin.event(name)));
        }
    }

    /// Records a call if it was denied.
    fn record_denial(&self, method: Option<&Method>, origin: &Origin, outcome: Outcome) {
        if let Some(log) = self.log.as_ref().filter(|_| outcome.is_denial()) {
            let name = method.map_or("other", |method| method.name);
            log.record_denial(outcome.complete(origin.event(name)));
        }
    }

    /// Runs a request that is multiplexed or comes from another region, and records it as a call of its
    /// own.
    pub async fn run<T>(
        &self,
        path: &str,
        (origin, is_forwarded): (&Origin, bool),
        call: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let method = Method::with_path(path);
        if !is_forwarded_data(method, origin, is_forwarded)
            && let Some(record) = self.recorder(method, origin)
        {
            return Box::pin(record.run(call, Outcome::of)).await?;
        }
        let result = call.await;
        self.record_denial(method, origin, Outcome::of(&result));
        result
    }

    /// Runs an operator command that is not an RPC. An error means that it did not run.
    pub async fn run_command<T>(
        &self,
        name: &'static str,
        origin: &Origin,
        command: impl Future<Output = T>,
        outcome: impl FnOnce(&T) -> Outcome,
    ) -> Result<T, Status> {
        match &self.log {
            Some(log) => {
                let recorder = Recorder::new(log, name, origin, None);
                recorder.run(command, outcome).await
            }
            None => Ok(command.await),
        }
    }

    /// Whether calls may be recorded that are not denied.
    fn records(&self, method: Option<&'static Method>) -> bool {
        self.log.is_some()
            && method.is_some_and(|method| match method.audit {
                Audit::Always => true,
                Audit::Data => !self.data_namespaces.is_empty(),
                Audit::Never => false,
            })
    }

    fn recorder(&self, method: Option<&'static Method>, origin: &Origin) -> Option<Recorder<'_>> {
        let (log, method) = (self.log.as_ref()?, method.filter(|_| self.records(method))?);
        let data_namespaces = (method.audit == Audit::Data).then_some(&*self.data_namespaces);
        Some(Recorder::new(log, method.name, origin, data_namespaces))
    }
}

/// Records one call.
struct Recorder<'a> {
    log: &'a AuditLog,
    event: Event,
    /// The call is recorded if its namespace is one of these; `None` for operator commands.
    data_namespaces: Option<&'a [String]>,
    /// Whether a command is refused if it cannot be recorded.
    is_required: bool,
}

impl<'a> Recorder<'a> {
    fn new(
        log: &'a AuditLog,
        method: &'static str,
        origin: &Origin,
        data_namespaces: Option<&'a [String]>,
    ) -> Self {
        let (event, is_required) = (origin.event(method), origin.is_encrypted);
        Self { log, event, data_namespaces, is_required }
    }

    /// Runs and records the call. An error means that it did not run.
    async fn run<T>(
        mut self,
        call: impl Future<Output = T>,
        outcome: impl FnOnce(&T) -> Outcome,
    ) -> Result<T, Status> {
        if self.data_namespaces.is_none() {
            self.event.started = self.record_start().await?;
        }
        let running = async {
            let mut line = Unfinished(Some(self));
            let result = call.await;
            line.finish(outcome(&result)).await;
            result
        };
        Ok(NOTES.scope(RefCell::default(), running).await)
    }

    /// Returns the number of the line, or `None` if the command may run without it.
    async fn record_start(&self) -> Result<Option<u64>, Status> {
        let event = Event { outcome: Event::STARTED.into(), ..self.event.clone() };
        match self.log.record_synced(event).await {
            Ok(line) => Ok(Some(line)),
            Err(_) if !self.is_required => {
                self.log.count_lost();
                Ok(None)
            }
            Err(error) => {
                let text = format!("{error}; operator commands do not run without a record");
                Err(Reason::AuditFailed.status(text, &[]))
            }
        }
    }

    /// The event with the handler's notes, and whether the log is to have it.
    fn complete(self, outcome: Outcome) -> (Event, bool) {
        let Notes { namespace, target, listed } = NOTES.try_with(RefCell::take).unwrap_or_default();
        let audited = self.data_namespaces.unwrap_or_default();
        let namespace = listed.into_iter().find(|it| audited.contains(it)).unwrap_or(namespace);
        let target = format!("{}{target}", self.event.target);
        let is_selected = self.data_namespaces.is_none_or(|names| names.contains(&namespace));
        (outcome.complete(Event { namespace, target, ..self.event }), is_selected)
    }
}

/// A call without an outcome. If it is dropped, the caller has cancelled it.
struct Unfinished<'a>(Option<Recorder<'a>>);

impl Unfinished<'_> {
    async fn finish(&mut self, outcome: Outcome) {
        let Some(recorder) = self.0.take() else { return };
        let (log, is_command) = (recorder.log, recorder.data_namespaces.is_none());
        let (event, is_selected) = recorder.complete(outcome);
        if is_command {
            // Too late to refuse it.
            if log.record_synced(event).await.is_err() {
                log.count_lost();
            }
        } else if outcome.is_denial() {
            log.record_denial(event);
        } else if is_selected {
            log.record(event);
        }
    }
}

impl Drop for Unfinished<'_> {
    fn drop(&mut self) {
        if let Some(recorder) = self.0.take() {
            let log = recorder.log;
            let (event, is_selected) =
                recorder.complete(Outcome { code: Code::Cancelled, reason: None });
            if is_selected {
                log.record(event);
            }
        }
    }
}

/// Adds [`Auditor`] to a gRPC server.
#[derive(Clone)]
pub struct AuditLayer(pub Arc<Auditor>);

impl<S> Layer<S> for AuditLayer {
    type Service = AuditService<S>;

    fn layer(&self, inner: S) -> AuditService<S> {
        AuditService { auditor: Arc::clone(&self.0), inner }
    }
}

/// A gRPC service whose calls are recorded.
#[derive(Clone)]
pub struct AuditService<S> {
    auditor: Arc<Auditor>,
    inner: S,
}

/// What is needed to record a call that is denied.
pub struct Unrecorded {
    auditor: Arc<Auditor>,
    method: Option<&'static Method>,
    origin: Origin,
}

impl Unrecorded {
    fn check<R, E>(
        (call, response): (Self, Result<http::Response<R>, E>),
    ) -> Result<http::Response<R>, E> {
        call.auditor.record_denial(call.method, &call.origin, Outcome::of(&outcome_of(&response)));
        response
    }
}

/// Whether a node has forwarded this read or write, and so records it.
fn is_forwarded_data(method: Option<&Method>, origin: &Origin, is_forwarded: bool) -> bool {
    method.is_some_and(|it| it.audit == Audit::Data)
        && matches!(origin.principal.as_deref(), Some(Principal::Node { .. }))
        && is_forwarded
}

/// A call that is recorded only if it is denied. Has a name, because a box would be an allocation.
type UnrecordedFuture<F, T> = Map<Join<Ready<Unrecorded>, F>, fn((Unrecorded, T)) -> T>;

impl<S, R> Service<http::Request<Body>> for AuditService<S>
where
    S: Service<http::Request<Body>, Response = http::Response<R>> + Clone + Send + 'static,
    S::Future: Send + 'static,
    S::Error: Send,
    R: Default + Send,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = Either<
        UnrecordedFuture<S::Future, Result<S::Response, S::Error>>,
        BoxFuture<'static, Result<S::Response, S::Error>>,
    >;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        let method = Method::with_path(request.uri().path());
        if method.is_some_and(|it| it.class == Class::Internal && it.name == "ForwardWrite") {
            // Its handler records the client's write, which only the body names.
            request.extensions_mut().insert(Arc::clone(&self.auditor));
        }
        let origin = Origin::of(request.extensions());
        let auditor = Arc::clone(&self.auditor);
        if !auditor.records(method)
            || is_forwarded_data(method, &origin, is_forwarded(request.headers()))
        {
            let call = self.inner.call(request);
            let check: fn((Unrecorded, _)) -> _ = Unrecorded::check;
            return Either::Left(
                join(ready(Unrecorded { auditor, method, origin }), call).map(check),
            );
        }
        // Takes the service that is ready, and leaves a clone.
        let clone = self.inner.clone();
        let mut inner = std::mem::replace(&mut self.inner, clone);
        let recorded = async move {
            let (parts, body) = request.into_parts();
            let (target, body) = match method.filter(|method| method.audit == Audit::Always) {
                Some(method) => targets::read(method.name, body).await,
                None => (String::new(), body),
            };
            // Nothing runs before the future is polled.
            let call = inner.call(http::Request::from_parts(parts, body));
            let Some(mut recorder) = auditor.recorder(method, &origin) else { return call.await };
            recorder.event.target = target;
            let response = recorder.run(call, |response| Outcome::of(&outcome_of(response))).await;
            response.unwrap_or_else(|refusal| Ok(refusal.into_http()))
        };
        Either::Right(recorded.boxed())
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use tempfile::TempDir;
    use tombolo_settings::defaults;
    use tower::service_fn;

    use super::*;

    const GET: &str = "/tombolo.v1.KvService/Get";
    const LIST_REGIONS: &str = "/tombolo.v1.RegionService/ListRegions";
    const PAUSE_LINK: &str = "/tombolo.v1.RegionService/PauseLink";

    /// An audit log in a directory of its own.
    struct Fixture {
        dir: TempDir,
        log: AuditLog,
        auditor: Arc<Auditor>,
    }

    impl Fixture {
        fn new(data_namespaces: &[&str]) -> Self {
            let dir = TempDir::new().unwrap();
            let data_namespaces = data_namespaces.iter().map(|&name| name.to_owned()).collect();
            let config = AuditConfig { data_namespaces, ..defaults() };
            let log =
                AuditLog::start(dir.path().join("audit"), "us-1".to_owned(), &config).unwrap();
            let auditor = Auditor::new(Some(log.clone()), &config);
            Self { dir, log, auditor }
        }

        /// A log that cannot be written.
        fn broken() -> Self {
            let fixture = Self::new(&["carts"]);
            fixture.log.close();
            fixture
        }

        /// Calls a server whose handler uses the namespace `carts` and returns `status`.
        async fn call(&self, path: &str, user: Option<&str>, status: Status) -> Status {
            let handler = service_fn(move |_: http::Request<Body>| {
                let status = status.clone();
                async {
                    note_namespace("carts");
                    Ok::<_, Infallible>(status.into_http::<()>())
                }
            });
            let mut request = http::Request::builder().uri(path).body(Body::empty()).unwrap();
            if let Some(name) = user {
                let principal = Some(Principal::User(name.to_owned()));
                let address = SocketAddr::from(([10, 0, 0, 9], 4711));
                request.extensions_mut().insert(Caller::new(address, principal, true));
            }
            let response = AuditLayer(Arc::clone(&self.auditor)).layer(handler).call(request).await;
            Status::from_header_map(response.unwrap().headers()).unwrap()
        }

        /// The caller, method, namespace and outcome of each line.
        fn lines(&self) -> Vec<String> {
            self.log.close();
            let mut lines = Vec::new();
            let each = |line: tombolo_audit::Line| {
                let Event { caller, method, namespace, outcome, .. } = line.event;
                lines.push(format!("{caller} {method} {namespace} {outcome}"));
            };
            tombolo_audit::read(&self.dir.path().join("audit"), each).unwrap();
            lines
        }
    }

    fn ok() -> Status {
        Status::ok("")
    }

    #[tokio::test]
    async fn an_operator_command_is_recorded_before_and_after_it_runs() {
        let fixture = Fixture::new(&[]);
        assert_eq!(fixture.call(PAUSE_LINK, Some("ada"), ok()).await.code(), Code::Ok);
        fixture.call(PAUSE_LINK, None, Status::not_found("no region")).await;
        fixture.call(GET, None, ok()).await;
        fixture.call(LIST_REGIONS, None, ok()).await;

        let expected = [
            "user:ada PauseLink  STARTED",
            "user:ada PauseLink carts OK",
            " PauseLink  STARTED",
            " PauseLink carts NOT_FOUND",
        ];
        assert_eq!(fixture.lines(), expected);
    }

    #[tokio::test]
    async fn without_a_log_only_commands_over_encrypted_connections_are_refused() {
        let fixture = Fixture::broken();
        let refusal = fixture.call(PAUSE_LINK, Some("ada"), ok()).await;
        assert_eq!(Reason::of(&refusal), Some(Reason::AuditFailed));
        assert_eq!(fixture.call(PAUSE_LINK, None, ok()).await.code(), Code::Ok);
        for path in [GET, LIST_REGIONS] {
            assert_eq!(fixture.call(path, Some("ada"), ok()).await.code(), Code::Ok, "{path}");
        }
    }

    #[tokio::test]
    async fn data_calls_are_recorded_in_the_configured_namespaces() {
        let fixture = Fixture::new(&["carts"]);
        fixture.call(GET, Some("app"), ok()).await;
        let origin = Origin::default();
        for (path, namespace) in [(GET, "carts"), (GET, "users"), (LIST_REGIONS, "carts")] {
            let call = async {
                note_namespace(namespace);
                Ok(())
            };
            fixture.auditor.run(path, (&origin, false), call).await.unwrap();
        }
        // The client cancels it.
        let call = async {
            note_namespace("carts");
            std::future::pending::<Result<(), Status>>().await
        };
        assert!(fixture.auditor.run(GET, (&origin, false), call).now_or_never().is_none());

        assert_eq!(
            fixture.lines(),
            ["user:app Get carts OK", " Get carts OK", " Get carts CANCELLED"]
        );
    }

    #[tokio::test]
    async fn denied_calls_are_recorded_for_all_methods() {
        let fixture = Fixture::new(&["users"]);
        for path in [GET, GET, LIST_REGIONS, "/unknown"] {
            fixture.call(path, Some("eve"), Status::permission_denied("no grant")).await;
        }
        let call = async { Err::<(), _>(Status::unauthenticated("unknown token")) };
        fixture.auditor.run(GET, (&Origin::default(), false), call).await.unwrap_err();

        assert_eq!(
            fixture.lines(),
            [
                " Get  UNAUTHENTICATED",
                "user:eve Get carts PERMISSION_DENIED",
                "user:eve ListRegions  PERMISSION_DENIED",
                "user:eve other  PERMISSION_DENIED"
            ]
        );
    }
}
