//! OpenTelemetry spans of gRPC calls. A thread of the library sends them, so no call waits for the collector.

use crate::config;
use crate::limits::{SPANS_FLUSH_MAX, SPANS_WAITING_MAX, TRACE_HEADER_BYTES_MAX};
use anyhow::{Context, Result};
use http::HeaderMap;
use opentelemetry::KeyValue;
use opentelemetry::propagation::{Extractor, TextMapPropagator};
use opentelemetry::trace::{Span as _, SpanKind, Status, Tracer, TracerProvider};
use opentelemetry_otlp::{SpanExporter, WithExportConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{self, BatchConfigBuilder, BatchSpanProcessor, Sampler, SdkTracer, SdkTracerProvider};
use std::net::SocketAddr;

/// Samples calls and exports their spans.
pub struct Traces {
    provider: SdkTracerProvider,
    tracer: SdkTracer,
}

/// The span of a sampled call. It holds neither keys nor values.
#[derive(Debug)]
pub struct Span(Box<trace::Span>);

impl Traces {
    /// Starts the export on the caller's runtime. The collector need not run yet.
    pub fn start(config: &config::Traces) -> Result<Self> {
        let batches = BatchSpanProcessor::builder(exporter(config)?)
            .with_batch_config(BatchConfigBuilder::default().with_max_queue_size(SPANS_WAITING_MAX).build());
        let resource = Resource::builder()
            .with_service_name(config.service.clone())
            .with_attribute(KeyValue::new("service.instance.id", config.instance.clone()));

        // If the client has decided whether to sample a call, that decision is followed. The ratio applies to all other
        // calls.
        let ratio = Sampler::TraceIdRatioBased(f64::from(config.per_million) / 1e6);
        let provider = SdkTracerProvider::builder()
            .with_span_processor(batches.build())
            .with_resource(resource.build())
            .with_sampler(Sampler::ParentBased(Box::new(ratio)))
            .build();
        Ok(Self { tracer: provider.tracer("mechi"), provider })
    }

    /// Checks that [`Traces::start`] would accept the configuration. It must not be called within a runtime.
    pub fn check(config: &config::Traces) -> Result<()> {
        // Building the exporter requires a runtime, even though the runtime never runs.
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let _inside = runtime.enter();
        exporter(config).map(drop)
    }

    /// Begins the span of a call of `/Service/Method`, within its client's trace; `None` if the call is not sampled.
    pub fn begin(&self, path: &str, headers: &HeaderMap, client: Option<SocketAddr>) -> Option<Span> {
        let name = path.strip_prefix('/')?;
        let (service, method) = name.split_once('/')?;

        let parent = TraceContextPropagator::new().extract(&Headers(headers));
        let builder = self.tracer.span_builder(name.to_owned()).with_kind(SpanKind::Server);
        let mut span = builder.start_with_context(&self.tracer, &parent);
        if !span.is_recording() {
            return None;
        }

        let call = [("rpc.system", "grpc"), ("rpc.service", service), ("rpc.method", method)];
        span.set_attributes(call.map(|(name, value)| KeyValue::new(name, value.to_owned())));
        if let Some(client) = client {
            span.set_attribute(KeyValue::new("client.address", client.ip().to_string()));
        }
        Some(Span(Box::new(span)))
    }

    /// Sends the last spans; blocks for a moment at most.
    pub fn stop(&self) {
        if let Err(error) = self.provider.shutdown_with_timeout(SPANS_FLUSH_MAX) {
            tracing::warn!(%error, "the collector did not receive the last spans");
        }
    }
}

fn exporter(config: &config::Traces) -> Result<SpanExporter> {
    let exporter = SpanExporter::builder().with_tonic().with_endpoint(format!("http://{}", config.address)).build();
    exporter.context("--distributed-tracing-address")
}

impl Span {
    /// Ends the span with the call's gRPC code and that code's name.
    pub fn end(mut self, code: usize, name: &'static str) {
        self.0.set_attribute(KeyValue::new("rpc.grpc.status_code", code as i64));
        if code != 0 {
            self.0.set_status(Status::error(name));
        }
    }
}

/// Lets the library read the trace's context from a call's headers. Oversized headers are ignored.
struct Headers<'a>(&'a HeaderMap);

impl Extractor for Headers<'_> {
    fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).filter(|value| value.len() <= TRACE_HEADER_BYTES_MAX)?.to_str().ok()
    }

    fn keys(&self) -> Vec<&str> {
        self.0.keys().map(|name| name.as_str()).collect()
    }
}
