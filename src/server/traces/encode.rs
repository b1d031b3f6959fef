//! Converts spans to the messages of OTLP.

use std::time::{SystemTime, UNIX_EPOCH};

use opentelemetry_proto::tonic::{
    collector::trace::v1::ExportTraceServiceRequest,
    common::v1::{AnyValue, InstrumentationScope, KeyValue, any_value::Value},
    resource::v1::Resource,
    trace::v1::{self as otlp, span, status::StatusCode},
};
use tombolo_trace::{Attribute, Span, SpanKind};

use crate::config::Config;

const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The W3C flag of a recorded span.
const SAMPLED: u32 = 1;

/// Describes this node.
pub(super) fn resource(config: &Config) -> Resource {
    let attributes = [
        ("service.name", "tombolo".into()),
        ("service.version", VERSION.into()),
        ("service.namespace", config.cluster_id.clone().into()),
        ("service.instance.id", format!("{}-{}", config.region, config.node_id).into()),
        ("tombolo.region", config.region.clone().into()),
        ("tombolo.node", Attribute::Number(config.node_id.cast_signed())),
    ];
    Resource { attributes: attributes.into_iter().map(attribute).collect(), ..Default::default() }
}

pub(super) fn request(resource: &Resource, spans: &[Span]) -> ExportTraceServiceRequest {
    let (name, version) = ("tombolo".to_owned(), VERSION.to_owned());
    let scope_spans = vec![otlp::ScopeSpans {
        scope: Some(InstrumentationScope { name, version, ..Default::default() }),
        spans: spans.iter().map(encode_span).collect(),
        ..Default::default()
    }];
    let resource = Some(resource.clone());
    let spans = otlp::ResourceSpans { resource, scope_spans, ..Default::default() };
    ExportTraceServiceRequest { resource_spans: vec![spans] }
}

fn encode_span(span: &Span) -> otlp::Span {
    let kind = match span.kind {
        SpanKind::Server => span::SpanKind::Server,
        SpanKind::Client => span::SpanKind::Client,
        SpanKind::Internal => span::SpanKind::Internal,
        SpanKind::Consumer => span::SpanKind::Consumer,
    };
    let link = span.parent.filter(|_| span.kind == SpanKind::Consumer).map(|origin| span::Link {
        trace_id: origin.trace_id().into(),
        span_id: origin.span_id().into(),
        flags: SAMPLED,
        ..Default::default()
    });
    let error =
        |reason: &str| otlp::Status { code: StatusCode::Error.into(), message: reason.to_owned() };
    otlp::Span {
        trace_id: span.context.trace_id().into(),
        span_id: span.context.span_id().into(),
        parent_span_id: span.parent.map(|parent| parent.span_id().into()).unwrap_or_default(),
        flags: SAMPLED,
        name: span.name.to_owned(),
        kind: kind.into(),
        start_time_unix_nano: unix_nanos(span.start),
        end_time_unix_nano: unix_nanos(span.end),
        attributes: span.attributes.iter().cloned().map(attribute).collect(),
        links: link.into_iter().collect(),
        status: span.error.map(error),
        ..Default::default()
    }
}

fn attribute((key, value): (&str, Attribute)) -> KeyValue {
    let value = Some(match value {
        Attribute::Text(text) => Value::StringValue(text.into_owned()),
        Attribute::Number(number) => Value::IntValue(number),
    });
    KeyValue { key: key.to_owned(), value: Some(AnyValue { value }), ..Default::default() }
}

fn unix_nanos(time: SystemTime) -> u64 {
    let nanos = time.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos();
    u64::try_from(nanos).unwrap_or(u64::MAX)
}
