//! The page's files, embedded. They hold no data, so they need no token.

use std::sync::Arc;

use axum::Router;
use axum::extract::OriginalUri;
use axum::http::header;
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::get;

use crate::Shared;

const SCRIPT: &str = "text/javascript; charset=utf-8";
const STYLE: &str = "text/css; charset=utf-8";

/// Path, type and content.
const FILES: &[(&str, &str, &str)] = &[
    ("/index.html", "text/html; charset=utf-8", include_str!("../page/index.html")),
    ("/app.css", STYLE, include_str!("../page/app.css")),
    ("/console.css", STYLE, include_str!("../page/console.css")),
    ("/api.js", SCRIPT, include_str!("../page/api.js")),
    ("/app.js", SCRIPT, include_str!("../page/app.js")),
    ("/budget.js", SCRIPT, include_str!("../page/budget.js")),
    ("/bulk.js", SCRIPT, include_str!("../page/bulk.js")),
    ("/chart.js", SCRIPT, include_str!("../page/chart.js")),
    ("/dom.js", SCRIPT, include_str!("../page/dom.js")),
    ("/form.js", SCRIPT, include_str!("../page/form.js")),
    ("/history.js", SCRIPT, include_str!("../page/history.js")),
    ("/json.js", SCRIPT, include_str!("../page/json.js")),
    ("/keys.js", SCRIPT, include_str!("../page/keys.js")),
    ("/kinds.js", SCRIPT, include_str!("../page/kinds.js")),
    ("/labels.js", SCRIPT, include_str!("../page/labels.js")),
    ("/live.js", SCRIPT, include_str!("../page/live.js")),
    ("/names.js", SCRIPT, include_str!("../page/names.js")),
    ("/node.js", SCRIPT, include_str!("../page/node.js")),
    ("/orders.js", SCRIPT, include_str!("../page/orders.js")),
    ("/overview.js", SCRIPT, include_str!("../page/overview.js")),
    ("/parts.js", SCRIPT, include_str!("../page/parts.js")),
    ("/pauses.js", SCRIPT, include_str!("../page/pauses.js")),
    ("/poll.js", SCRIPT, include_str!("../page/poll.js")),
    ("/schedules.js", SCRIPT, include_str!("../page/schedules.js")),
    ("/task-data.js", SCRIPT, include_str!("../page/task-data.js")),
    ("/task-filter.js", SCRIPT, include_str!("../page/task-filter.js")),
    ("/task-tree.js", SCRIPT, include_str!("../page/task-tree.js")),
    ("/task.js", SCRIPT, include_str!("../page/task.js")),
    ("/tasks.js", SCRIPT, include_str!("../page/tasks.js")),
    ("/text.js", SCRIPT, include_str!("../page/text.js")),
    ("/timeline.js", SCRIPT, include_str!("../page/timeline.js")),
    ("/toast.js", SCRIPT, include_str!("../page/toast.js")),
    ("/trends.js", SCRIPT, include_str!("../page/trends.js")),
];

/// Nothing comes from elsewhere, no text becomes a script, and no other page can put its buttons under a click.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; \
    img-src 'self' data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

pub(crate) fn routes() -> Router<Arc<Shared>> {
    let routes = Router::new().route("/", get(index));
    FILES.iter().fold(routes, |routes, file| routes.route(file.0, get(async || send(file))))
}

fn send((_, kind, content): &(&str, &'static str, &'static str)) -> Response {
    let headers = [
        (header::CONTENT_TYPE, *kind),
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        // The next deploy may bring another page.
        (header::CACHE_CONTROL, "no-cache"),
    ];
    (headers, *content).into_response()
}

/// Under `/admin` the page's relative addresses would lead beside the router, and a nested router is not asked for `/admin/`.
pub(crate) async fn index(OriginalUri(uri): OriginalUri) -> Response {
    match uri.path().rsplit('/').next() {
        Some("") | None => send(&FILES[0]),
        Some(last) => Redirect::temporary(&format!("./{last}/index.html")).into_response(),
    }
}
