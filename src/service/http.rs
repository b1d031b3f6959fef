//! The HTTP port of a node: probes, metrics and the log filter.
//!
//! `/livez` succeeds while the process responds; if it does not, a restart helps. `/readyz`
//! succeeds if load balancers may send clients to this node; it runs the registered [`Checks`].
//!
//! Invariants:
//! * A drain begins with a failing `/readyz`, before the node refuses anything.
//! * Requests are answered also beyond `limits.max_connections`, one for each connection.
//! * Handlers never block and never panic on invalid input.
//!
//! Not here: the checks themselves, the gRPC health service, and the HTTP API (`tombolo-http`).

mod serve;

use axum::Router;
use axum::body::Bytes;
use axum::extract::{DefaultBodyLimit, Query, Request, State};
use axum::http::header::{ACCEPT, CACHE_CONTROL, CONTENT_TYPE, VARY, WWW_AUTHENTICATE};
use axum::http::{Extensions, HeaderMap, Method, StatusCode};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, put};
use parking_lot::Mutex;
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::AbortHandle;
use tokio::time::Instant;
use tombolo_core::access::Verb;
use tombolo_edge::{
    access::Access,
    audit::{Auditor, Origin, Outcome},
    methods::Needs,
    wrong_port::{self, WrongPort},
};
use tombolo_metrics::{Format, Registry};
use tombolo_tasks::Tasks;
use tonic::Code;

pub use self::serve::serve;
pub use tombolo_edge::checks::{Check, CheckResult, Checks};

/// Duration of a log filter override if the request does not set one.
const LOG_FILTER_DEFAULT: Duration = Duration::from_secs(10 * 60);
const LOG_FILTER_MAX: Duration = Duration::from_secs(24 * 60 * 60);
const LOG_FILTER_BODY_BYTES_MAX: usize = 4096;

/// The response to `GET /`, also a part of the response to unknown paths.
const PATHS: &str = "\
GET    /livez                      whether the process is running
GET    /readyz?verbose&exclude=X   whether this node can serve clients (also as application/json)
GET    /metrics                    metrics for Prometheus (also as OpenMetrics)
GET    /admin/log-filter           the current log filter
PUT    /admin/log-filter?for=10m   override the log filter; body: info,tombolo_shard=debug
DELETE /admin/log-filter           restore the configured log filter
GET    /v1/openapi.json            the routes of the HTTP/JSON API, unless api.http is off
GET    /console/                   the console, unless api.http is off
";

/// Applies log filter directives to the process, or returns why they are invalid.
type ApplyFilter = Box<dyn Fn(&str) -> Result<(), String> + Send + Sync>;

/// The log filter of the process, which can be overridden temporarily. Share it in an `Arc`.
pub struct LogFilter {
    configured: String,
    apply: ApplyFilter,
    filter_override: Mutex<Option<FilterOverride>>,
    tasks: Tasks,
}

struct FilterOverride {
    directives: String,
    until: Instant,
    /// The task that restores the configured filter.
    expiry: AbortHandle,
}

impl LogFilter {
    /// `configured` must already be in force. `apply` replaces the filter of the whole process, and
    /// changes nothing if it fails.
    pub fn new(
        tasks: Tasks,
        configured: impl Into<String>,
        apply: impl Fn(&str) -> Result<(), String> + Send + Sync + 'static,
    ) -> Self {
        let apply = Box::new(apply);
        Self { configured: configured.into(), apply, filter_override: Mutex::new(None), tasks }
    }

    /// Overrides the filter for `period`. Must run in a Tokio runtime.
    fn set_override(self: &Arc<Self>, directives: &str, period: Duration) -> Result<(), String> {
        let mut current = self.filter_override.lock();
        (self.apply)(directives)?;
        let until = Instant::now() + period;
        // Weak, so that the task does not keep the state of a stopped server.
        let filter = Arc::downgrade(self);
        let expiry = self.tasks.spawn("log filter", async move {
            tokio::time::sleep_until(until).await;
            if let Some(filter) = filter.upgrade()
                && let Err(error) = filter.restore(Some(until))
            {
                tombolo_log::error!(error, "cannot restore the configured log filter");
            }
        });
        let expiry = expiry.abort_handle();
        let new = FilterOverride { directives: directives.to_owned(), until, expiry };
        if let Some(previous) = current.replace(new) {
            previous.expiry.abort();
        }
        Ok(())
    }

    /// Restores the configured filter. With `expired_at`, only if the current override ends at that
    /// time, because a task may get here although a later override has aborted it.
    fn restore(&self, expired_at: Option<Instant>) -> Result<(), String> {
        let mut current = self.filter_override.lock();
        match &*current {
            Some(current) if expired_at.is_none_or(|until| until == current.until) => {}
            Some(_) | None => return Ok(()),
        }
        (self.apply)(&self.configured)?;
        if let Some(previous) = current.take()
            && expired_at.is_none()
        {
            previous.expiry.abort();
        }
        Ok(())
    }

    fn describe(&self) -> String {
        let configured = &self.configured;
        match &*self.filter_override.lock() {
            Some(current) => {
                let seconds = current.until.saturating_duration_since(Instant::now()).as_secs();
                format!("{}\nreverts to {configured} in {seconds} s\n", current.directives)
            }
            None => format!("{configured}\nas configured\n"),
        }
    }
}

/// State of the handlers.
#[derive(Clone)]
pub struct HttpState {
    pub metrics: Arc<Registry>,
    pub checks: Arc<Checks>,
    pub log_filter: Arc<LogFilter>,
    pub auditor: Arc<Auditor>,
    pub access: Arc<Access>,
    /// The response to gRPC clients.
    pub wrong_port: WrongPort,
}

/// The routes of the HTTP port.
pub fn router(state: HttpState) -> Router {
    let log_filter = put(put_log_filter).get(get_log_filter).delete(delete_log_filter);
    Router::new()
        .route("/", get(async || PATHS))
        .route("/livez", get(async || "ok\n"))
        .route("/readyz", get(get_readyz))
        .route("/metrics", get(get_metrics))
        .route(
            "/admin/log-filter",
            log_filter
                .layer(DefaultBodyLimit::max(LOG_FILTER_BODY_BYTES_MAX))
                .layer(from_fn_with_state(state.clone(), record_change)),
        )
        .fallback(get_unknown)
        .method_not_allowed_fallback(async || {
            (StatusCode::METHOD_NOT_ALLOWED, format!("method not allowed; see:\n{PATHS}"))
        })
        .layer(from_fn_with_state(state.clone(), authorize))
        .with_state(state)
}

/// Refuses callers without the grant that a path needs.
async fn authorize(State(state): State<HttpState>, request: Request, next: Next) -> Response {
    let needs = match request.uri().path() {
        "/" | "/livez" | "/readyz" => Needs::Nothing,
        "/metrics" => Needs::One(Verb::Observe),
        // They get the address of the client port.
        path if !path.starts_with("/admin") && wrong_port::is_grpc(request.headers()) => {
            Needs::Nothing
        }
        _ => Needs::One(Verb::Operate),
    };
    let (mut parts, body) = request.into_parts();
    let mut admitted = state.access.admit(needs, &parts.headers, &mut parts.extensions);
    if let Some(check) = state.access.pending_check(&parts.extensions).filter(|_| admitted.is_ok())
    {
        check.await;
        admitted = state.access.admit(needs, &parts.headers, &mut parts.extensions);
    }
    match admitted {
        Ok(()) => next.run(Request::from_parts(parts, body)).await,
        Err(refusal) => {
            state.auditor.record_refusal("HTTP", &Origin::of(&parts.extensions), &refusal);
            let code = match refusal.code() {
                Code::Unauthenticated => StatusCode::UNAUTHORIZED,
                Code::PermissionDenied => StatusCode::FORBIDDEN,
                _ => StatusCode::SERVICE_UNAVAILABLE,
            };
            let text = format!("{}\n", refusal.message());
            (code, [(WWW_AUTHENTICATE, "Bearer")], text).into_response()
        }
    }
}

async fn get_unknown(State(state): State<HttpState>, headers: HeaderMap) -> Response {
    if wrong_port::is_grpc(&headers) {
        return state.wrong_port.response();
    }
    (StatusCode::NOT_FOUND, format!("path not found; see:\n{PATHS}")).into_response()
}

/// Query parameters in order. A flag such as `?verbose` has an empty value.
type Parameters = Query<Vec<(String, String)>>;

async fn get_readyz(
    State(state): State<HttpState>,
    Query(parameters): Parameters,
    mut extensions: Extensions,
    headers: HeaderMap,
) -> Response {
    let is_off = |value: &str| value == "0" || value.eq_ignore_ascii_case("false");
    let verbose = parameters.iter().any(|(name, value)| name == "verbose" && !is_off(value));
    let excluded: Vec<String> = parameters
        .iter()
        .filter(|(name, _)| name == "exclude")
        .flat_map(|(_, names)| names.split(','))
        .map(|name| name.trim().to_owned())
        .collect();
    let results = state.checks.run(&excluded);
    let ready = results.iter().all(|result| result.problem.is_none());
    let status = if ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };

    let needs = Needs::One(Verb::Observe);
    if state.access.admit(needs, &headers, &mut extensions).is_err() {
        // Only operators see the reasons.
        return (status, if ready { "ready\n" } else { "not ready\n" }).into_response();
    }
    let accept = headers.get(ACCEPT).and_then(|accept| accept.to_str().ok()).unwrap_or_default();
    let (kind, body) = if accept.contains("application/json") {
        ("application/json", readiness_json(ready, &results))
    } else {
        ("text/plain; charset=utf-8", readiness_text(ready, verbose, &results))
    };
    (status, [(CONTENT_TYPE, kind), (CACHE_CONTROL, "no-store")], body).into_response()
}

fn readiness_json(ready: bool, results: &[CheckResult]) -> String {
    let check = |result: &CheckResult| {
        let (name, problem) = (&result.name, &result.problem);
        json!({ "name": name, "ok": problem.is_none(), "problem": problem })
    };
    let checks: Vec<_> = results.iter().map(check).collect();
    format!("{}\n", json!({ "ready": ready, "checks": checks }))
}

/// One line for each failed check, or for each check if `verbose`.
fn readiness_text(ready: bool, verbose: bool, results: &[CheckResult]) -> String {
    let mut out = String::new();
    for result in results {
        match &result.problem {
            Some(problem) => out += &format!("[-]{} failed: {problem}\n", result.name),
            None if verbose => out += &format!("[+]{} ok\n", result.name),
            None => {}
        }
    }
    out += if ready { "ready\n" } else { "not ready\n" };
    out
}

async fn get_metrics(State(state): State<HttpState>, headers: HeaderMap) -> Response {
    let accept = headers.get_all(ACCEPT).iter().filter_map(|accept| accept.to_str().ok());
    let format = Format::accepted(&accept.collect::<Vec<_>>().join(","));
    let registry = Arc::clone(&state.metrics);
    let render = move || format.convert(tombolo_metrics::render(&registry));
    let Ok(text) = tombolo_tasks::try_blocking(render).await else {
        return StatusCode::INTERNAL_SERVER_ERROR.into_response();
    };
    ([(CONTENT_TYPE, format.content_type()), (VARY, "Accept")], text).into_response()
}

/// Records changes of the log filter in the audit log.
async fn record_change(State(state): State<HttpState>, request: Request, next: Next) -> Response {
    let name = match *request.method() {
        Method::PUT => "SetLogFilter",
        Method::DELETE => "ResetLogFilter",
        _ => return next.run(request).await,
    };
    let origin = Origin::of(request.extensions());
    let outcome = |response: &Response| {
        let code = match response.status() {
            status if status.is_success() => Code::Ok,
            status if status.is_client_error() => Code::InvalidArgument,
            _ => Code::Internal,
        };
        Outcome { code, reason: None }
    };
    let response = state.auditor.run_command(name, &origin, next.run(request), outcome).await;
    response.unwrap_or_else(|refusal| {
        (StatusCode::INSUFFICIENT_STORAGE, format!("{}\n", refusal.message())).into_response()
    })
}

async fn get_log_filter(State(state): State<HttpState>) -> String {
    state.log_filter.describe()
}

async fn put_log_filter(
    State(state): State<HttpState>,
    Query(parameters): Parameters,
    body: Bytes,
) -> Result<String, (StatusCode, String)> {
    let bad_request = |problem: String| (StatusCode::BAD_REQUEST, format!("{problem}\n"));
    let period = match parameters.iter().find(|(name, _)| name == "for") {
        Some((_, text)) => parse_period(text).map_err(bad_request)?,
        None => LOG_FILTER_DEFAULT,
    };
    let directives = std::str::from_utf8(&body)
        .map_err(|_| bad_request("the body is not UTF-8 text".into()))?
        .trim();
    state.log_filter.set_override(directives, period).map_err(bad_request)?;
    tombolo_log::warn!(directives, period_seconds = period.as_secs(), "log filter overridden");
    Ok(state.log_filter.describe())
}

async fn delete_log_filter(State(state): State<HttpState>) -> Result<String, (StatusCode, String)> {
    let server_error = |problem| (StatusCode::INTERNAL_SERVER_ERROR, format!("{problem}\n"));
    state.log_filter.restore(None).map_err(server_error)?;
    Ok(state.log_filter.describe())
}

/// Parses a duration such as `90s` or `2h`, up to [`LOG_FILTER_MAX`].
fn parse_period(text: &str) -> Result<Duration, String> {
    let problem = || format!("invalid for={text}: expected 1s to 24h, such as 90s, 10m or 2h");
    let period = tombolo_text::parse_duration(text).map_err(|_| problem())?;
    let is_allowed = (Duration::from_secs(1)..=LOG_FILTER_MAX).contains(&period);
    if is_allowed { Ok(period) } else { Err(problem()) }
}

#[cfg(test)]
#[path = "http_tests.rs"]
mod tests;
