//! Passes the application's position in a distributed trace to the nodes.

use tombolo_trace::TraceContext;

tokio::task_local! {
    static CURRENT: TraceContext;
}

/// Returns the application's current span; see
/// [`ClientConfig::trace_source`](crate::ClientConfig::trace_source).
pub type TraceSource = fn() -> Option<TraceContext>;

/// Makes all calls that `future` awaits part of a trace. Tasks that it spawns are not included.
///
/// ```no_run
/// # async fn example(keys: tombolo_client::Keyspace, traceparent: &str) -> Result<(), Box<dyn std::error::Error>> {
/// tombolo_client::in_trace(traceparent.parse()?, keys.put("greeting", "hello")).await?;
/// # Ok(()) }
/// ```
pub fn in_trace<F: IntoFuture>(
    context: TraceContext,
    future: F,
) -> impl Future<Output = F::Output> {
    CURRENT.scope(context, future.into_future())
}

/// The `traceparent` of a request that is sent now.
pub(crate) fn traceparent(source: Option<TraceSource>) -> Option<String> {
    let context = CURRENT.try_with(|context| *context).ok().or_else(|| source?());
    context.map(|context| context.to_string())
}
