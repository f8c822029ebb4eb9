//! The response of `/ready`.

use axum::http::StatusCode;
use axum::response::Json;
use serde_json::{Value, json};

use crate::server::lifecycle::{Lifecycle, LifecyclePhase};

pub(super) fn ready_response(lifecycle: &Lifecycle) -> (StatusCode, Json<Value>) {
    let reason = match lifecycle.phase() {
        LifecyclePhase::Starting(what) => Some(what.to_string()),
        LifecyclePhase::Serving(services) => services.admin.unready_reason(),
        LifecyclePhase::Stopping(_) | LifecyclePhase::Stopped => Some("the node is stopping".to_owned()),
    };
    let code = if reason.is_none() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    (code, Json(json!({ "ready": reason.is_none(), "reason": reason })))
}
