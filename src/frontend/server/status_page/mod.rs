//! The status page: static files, and the JSON that they poll.
//!
//! Invariant: viewers, who are not authenticated, cause at most one query of the members per [`REFRESH_INTERVAL`], however
//! many they are and whenever they disconnect. Without viewers, nothing runs.

mod overview;

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt as _, Shared};
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use crate::command::Services;
use crate::server::lifecycle::{Lifecycle, LifecyclePhase};

const REFRESH_INTERVAL: Duration = Duration::from_secs(2);

/// Allows only the page's own files. With trusted types, the browser also refuses to parse any string as markup.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; \
                      trusted-types 'none'";

/// The path, type and content of each file.
const FILES: [(&str, &str, &str); 4] = [
    ("/", "text/html; charset=utf-8", include_str!("index.html")),
    ("/page/style.css", "text/css; charset=utf-8", include_str!("style.css")),
    ("/page/script.js", "text/javascript; charset=utf-8", include_str!("script.js")),
    ("/page/icon.svg", "image/svg+xml", include_str!("icon.svg")),
];

type SharedOverview = Shared<BoxFuture<'static, Bytes>>;

struct StatusPage {
    lifecycle: Arc<Lifecycle>,
    /// The latest overview, finished or not, and when it was begun.
    latest: Mutex<Option<(Instant, SharedOverview)>>,
}

impl StatusPage {
    fn overview(&self, services: Arc<Services>) -> SharedOverview {
        let mut latest = self.latest.lock();
        latest.take_if(|(begun, _)| begun.elapsed() >= REFRESH_INTERVAL);
        let (_, shared) = latest.get_or_insert_with(|| {
            let task = AbortOnDropHandle::new(tokio::spawn(overview::render(services)));
            (Instant::now(), task.map(Result::unwrap_or_default).boxed().shared())
        });
        shared.clone()
    }
}

/// Returns the routes of the page.
pub(super) fn routes(lifecycle: Arc<Lifecycle>) -> Router {
    let mut router = Router::new().route("/page/cluster.json", get(cluster));
    for (path, kind, content) in FILES {
        router = router.route(path, get(move || async move { respond(StatusCode::OK, kind, Bytes::from(content)) }));
    }
    router.with_state(Arc::new(StatusPage { lifecycle, latest: Mutex::default() }))
}

async fn cluster(State(page): State<Arc<StatusPage>>) -> Response {
    let reason = match page.lifecycle.phase() {
        LifecyclePhase::Serving(services) => {
            return respond(StatusCode::OK, "application/json", page.overview(services).await);
        }
        LifecyclePhase::Starting(what) => what.to_string(),
        LifecyclePhase::Stopping(_) | LifecyclePhase::Stopped => "the node is stopping".to_owned(),
    };
    respond(StatusCode::SERVICE_UNAVAILABLE, "text/plain; charset=utf-8", Bytes::from(reason))
}

fn respond(code: StatusCode, kind: &'static str, body: Bytes) -> Response {
    let headers = [
        (header::CONTENT_TYPE, kind),
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::CACHE_CONTROL, "no-store"),
    ];
    (code, headers, body).into_response()
}
