//! Exports traces to an OpenTelemetry collector (OTLP over HTTP, protobuf).
//!
//! Only spans at debug level are exported; spans at info level add context to log lines. A span with the fields `cluster` and
//! `command` belongs to the trace of that command. The trace ID is a hash of both fields, so all nodes and agents know it
//! without communication, even after a crash ([decision 0027](../../../docs/decisions/0027-traces.md)). Any other span
//! belongs to the trace of its parent, or of the caller in its field `traceparent`.
//!
//! The SDK exports from its own thread and has a bounded queue: if the collector does not respond, spans are dropped and
//! nothing is delayed. The environment variables of the SDK (`OTEL_BSP_*`, `OTEL_TRACES_SAMPLER`,
//! `OTEL_EXPORTER_OTLP_HEADERS`, `OTEL_RESOURCE_ATTRIBUTES`) apply.

use std::cell::Cell;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use async_trait::async_trait;
use opentelemetry::propagation::{Extractor, TextMapPropagator as _};
use opentelemetry::trace::{
    SpanBuilder, SpanContext, SpanId, TraceContextExt as _, TraceFlags, TraceId, TraceState, Tracer,
    TracerProvider as _,
};
use opentelemetry::{Context, KeyValue, Value};
use opentelemetry_http::{Bytes, HttpClient, HttpError, Request, Response};
use opentelemetry_otlp::{Protocol, SpanExporter, WithExportConfig as _, WithHttpConfig as _};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{IdGenerator, RandomIdGenerator, SdkTracer, SdkTracerProvider};
use regent_client::{Proxies, proxy_settings};
use regent_tls::{ClientConfig, Trust};
use reqwest::blocking::Client;
use sha2::{Digest as _, Sha256};
use tracing::level_filters::LevelFilter;
use tracing::{Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::filter::filter_fn;
use tracing_subscriber::registry::LookupSpan;

use crate::otlp_endpoint::OtlpEndpoint;

/// Timeout of one export, including retries. Other spans wait in the queue, and are dropped when it is full.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of the last export, when the process ends.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// Exports spans until [`Self::shut_down`].
pub(crate) struct Traces(SdkTracerProvider);

impl Traces {
    /// Starts exporting if an endpoint is set. `instance` identifies this process within the service. Must not be called from
    /// async code.
    pub(crate) fn start(
        endpoint: Option<&OtlpEndpoint>,
        service: &'static str,
        instance: String,
    ) -> anyhow::Result<Option<Self>> {
        let Some(endpoint) = endpoint else {
            return Ok(None);
        };
        let exporter = SpanExporter::builder()
            .with_http()
            .with_http_client(Collector::new(endpoint)?)
            .with_protocol(Protocol::HttpBinary)
            .with_endpoint(endpoint.traces())
            .with_timeout(EXPORT_TIMEOUT)
            .build()?;
        let resource = Resource::builder()
            .with_service_name(service)
            .with_attribute(KeyValue::new("service.instance.id", instance))
            .with_attribute(KeyValue::new("service.version", env!("CARGO_PKG_VERSION")))
            .build();
        let provider = SdkTracerProvider::builder()
            .with_batch_exporter(exporter)
            .with_id_generator(Ids::default())
            .with_resource(resource)
            .build();
        Ok(Some(Self(provider)))
    }

    /// Returns the layer that passes spans to the exporter.
    pub(crate) fn layer<S>(&self) -> impl Layer<S> + use<S>
    where
        S: Subscriber + for<'span> LookupSpan<'span>,
    {
        let exported = filter_fn(|metadata| {
            metadata.is_span()
                && *metadata.level() == Level::DEBUG
                && metadata.target().starts_with("regent_")
        });
        tracing_opentelemetry::layer()
            .with_tracer(CommandTracer(self.0.tracer("regent")))
            .with_context_activation(false)
            .with_tracked_inactivity(false)
            .with_location(false)
            .with_threads(false)
            .with_target(false)
            .with_filter(exported.with_max_level_hint(LevelFilter::DEBUG))
    }

    /// Exports the remaining spans. Returns after [`SHUTDOWN_TIMEOUT`] at the latest.
    pub(crate) fn shut_down(self) {
        if let Err(error) = self.0.shutdown_with_timeout(SHUTDOWN_TIMEOUT) {
            tracing::debug!(%error, "failed to export the last spans");
        }
    }
}

/// HTTP client of the exporter. Logs the first of several failures, and the next success.
#[derive(Debug)]
struct Collector {
    http: Client,
    failing: AtomicBool,
}

impl Collector {
    fn new(endpoint: &OtlpEndpoint) -> anyhow::Result<Self> {
        let tls = if endpoint.is_https() {
            Trust::default().client_config()
        } else {
            Trust::none()
        }
        .with_context(|| format!("cannot export traces to {}", endpoint.as_str()))?;
        let proxies = Proxies::from_env();
        proxies.check(endpoint.as_str())?;
        let http = Client::builder()
            .tls_backend_preconfigured(ClientConfig::clone(&tls))
            .timeout(EXPORT_TIMEOUT)
            .proxy(proxy_settings(proxies))
            .redirect(reqwest::redirect::Policy::none())
            .user_agent(concat!("regent/", env!("CARGO_PKG_VERSION")))
            .build()?;
        Ok(Self {
            http,
            failing: AtomicBool::new(false),
        })
    }
}

#[async_trait]
impl HttpClient for Collector {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let response = self.http.send_bytes(request).await;
        let failure = match &response {
            Ok(response) if response.status().is_success() => None,
            Ok(response) => Some(format!("the collector returned status {}", response.status())),
            Err(error) => {
                let causes: Vec<_> = anyhow::Chain::new(error.as_ref())
                    .map(ToString::to_string)
                    .collect();
                Some(causes.join(": "))
            }
        };
        let was_failing = self.failing.swap(failure.is_some(), Ordering::Relaxed);
        match failure {
            Some(error) if !was_failing => {
                tracing::warn!(
                    error,
                    "failed to export traces; dropping spans until the collector accepts them"
                );
            }
            None if was_failing => tracing::info!("exporting traces again"),
            Some(_) | None => {}
        }
        response
    }
}

/// Assigns spans to the trace of their command or caller.
struct CommandTracer(SdkTracer);

impl Tracer for CommandTracer {
    type Span = <SdkTracer as Tracer>::Span;

    fn build_with_context(&self, builder: SpanBuilder, parent: &Context) -> Self::Span {
        let fields = Fields(builder.attributes.as_deref().unwrap_or_default());
        if let Some((cluster, command)) = fields.get("cluster").zip(fields.get("command")) {
            let root = root(cluster, command);
            if builder.name == "command" {
                ROOT.set(Some((root.trace_id(), root.span_id())));
                let span = self.0.build_with_context(builder, &Context::new());
                ROOT.set(None);
                span
            } else {
                let parent = Context::new().with_remote_span_context(root);
                self.0.build_with_context(builder, &parent)
            }
        } else {
            let parent = TraceContextPropagator::new().extract_with_context(parent, &fields);
            self.0.build_with_context(builder, &parent)
        }
    }
}

/// Returns the root span of a command's trace. The node that created the command exports it. The hash includes the cluster,
/// since another cluster with the same collector may have a command with the same ID.
fn root(cluster: &str, command: &str) -> SpanContext {
    let hash = Sha256::digest(format!("regent command {cluster} {command}"));
    let trace = u128::from_be_bytes(std::array::from_fn(|at| hash[at]));
    let span = u64::from_be_bytes(std::array::from_fn(|at| hash[16 + at]));
    SpanContext::new(
        TraceId::from(trace),
        SpanId::from(span),
        TraceFlags::SAMPLED,
        true,
        TraceState::default(),
    )
}

thread_local! {
    /// IDs for the span that this thread is building, if it is the root of a command's trace.
    static ROOT: Cell<Option<(TraceId, SpanId)>> = const { Cell::new(None) };
}

/// Generates random IDs, or uses those in [`ROOT`]. Needed because a [`SpanBuilder`] does not accept IDs.
#[derive(Debug, Default)]
struct Ids(RandomIdGenerator);

impl IdGenerator for Ids {
    fn new_trace_id(&self) -> TraceId {
        ROOT.get()
            .map_or_else(|| self.0.new_trace_id(), |(trace, _)| trace)
    }

    fn new_span_id(&self) -> SpanId {
        ROOT.get().map_or_else(|| self.0.new_span_id(), |(_, span)| span)
    }
}

/// Reads the fields of a span like HTTP headers.
struct Fields<'a>(&'a [KeyValue]);

impl Extractor for Fields<'_> {
    fn get(&self, key: &str) -> Option<&str> {
        let field = self.0.iter().find(|field| field.key.as_str() == key)?;
        match &field.value {
            Value::String(text) => Some(text.as_str()),
            _ => None,
        }
    }

    fn keys(&self) -> Vec<&str> {
        self.0.iter().map(|field| field.key.as_str()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Nodes and agents of different versions must compute the same trace ID, so the hash must not change.
    #[test]
    fn command_trace_id_is_stable() {
        let root = root("c-1", "cmd-0123456789abcdef");
        assert_eq!(root.trace_id().to_string(), "0840adf0f3c88ed3828b8e579cb15c51");
        assert_eq!(root.span_id().to_string(), "258313f250f38199");
    }
}
