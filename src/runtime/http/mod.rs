//! The HTTP endpoints of nodes and mounts: metrics, liveness and readiness probes, and the cluster
//! status page. Routing and authentication are independent of the server's socket handling.

mod exposition;
pub mod server;
pub mod status;

use std::borrow::Cow;
use std::sync::LazyLock;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use dfs_proto::status::Status;
use dfs_proto::wire::message::ClusterActivity;
use ring::digest;

use crate::http::server::{HttpRequest, HttpResponse};
use crate::monitor_key::is_monitor_key;
use crate::secret::Secret;

pub use self::exposition::{Exposition, Labels, Metric};

/// The status page. It is self-contained and fetches only `status.json`.
const PAGE: &str = include_str!("status.html");

/// Body of the 401 response, seen with `curl` or after canceling the browser's password prompt.
const KEY_HINT: &str = "\
Log in with any user name and the monitor key as the password. To print the key, run:

    dfs keygen --role monitor --secret-file SECRET -

SECRET is the secret file of this node or mount. In Prometheus, use `authorization` with a
`credentials_file`, or `basic_auth` with a `password_file`.
";

/// A content security policy that allows only the page's own script and styles, and only
/// same-origin requests.
static PAGE_HEADERS: LazyLock<String> = LazyLock::new(|| {
    let hash = |tag: &str| {
        let from = format!("<{tag}>");
        let to = format!("</{tag}>");
        let after = PAGE.split_once(&from).map_or("", |(_, after)| after);
        let content = after.split_once(&to).map_or("", |(content, _)| content);
        BASE64_STANDARD.encode(digest::digest(&digest::SHA256, content.as_bytes()))
    };
    format!(
        "Content-Security-Policy: default-src 'none'; connect-src 'self'; \
        script-src 'sha256-{}'; style-src 'sha256-{}'; base-uri 'none'; form-action 'none'; \
        frame-ancestors 'none'\r\nReferrer-Policy: no-referrer\r\n",
        hash("script"),
        hash("style")
    )
});

/// The data source for the endpoints, implemented by the node and the mount.
pub trait PageSource {
    /// Returns the reason if the process is not ready to serve.
    fn ready(&mut self) -> Result<(), &'static str>;
    /// The metrics of this process.
    fn metrics(&mut self) -> String;
    /// This process's view of the whole cluster.
    fn cluster(&mut self) -> Result<ClusterActivity, Status>;
}

/// Handles a request. If the cluster has a secret, everything except `/healthz` and `/readyz`
/// requires a key.
pub fn answer(
    request: &HttpRequest,
    secret: Option<&Secret>,
    source: &mut impl PageSource,
) -> HttpResponse {
    if !matches!(request.method, "GET" | "HEAD") {
        return HttpResponse::text("405 Method Not Allowed", "only GET is allowed\n");
    }
    match request.path {
        "/healthz" => return HttpResponse::text("200 OK", "alive\n"),
        "/readyz" => {
            return match source.ready() {
                Ok(()) => HttpResponse::text("200 OK", "ready\n"),
                Err(reason) => HttpResponse::text("503 Service Unavailable", format!("{reason}\n")),
            };
        }
        _ => {}
    }
    if let Some(secret) = secret
        && !is_authorized(request.authorization, secret)
    {
        let headers = "WWW-Authenticate: Basic realm=\"dfs\", charset=\"UTF-8\"\r\n".into();
        return HttpResponse { headers, ..HttpResponse::text("401 Unauthorized", KEY_HINT) };
    }
    // Block DNS rebinding, which would let a web page opened on this machine read the responses.
    if secret.is_none() && request.is_misdirected {
        let text = "Without a secret, this page is only served at localhost and 127.0.0.1\n";
        return HttpResponse::text("421 Misdirected Request", text);
    }
    match request.path {
        "/" => HttpResponse {
            status: "200 OK",
            content_type: "text/html; charset=utf-8",
            headers: Cow::Borrowed(&PAGE_HEADERS),
            body: Cow::Borrowed(PAGE.as_bytes()),
        },
        "/status.json" => match source.cluster() {
            Ok(cluster) => HttpResponse {
                content_type: "application/json",
                ..HttpResponse::text("200 OK", status::json(&cluster).to_string())
            },
            Err(status) => HttpResponse::text("503 Service Unavailable", format!("{status}\n")),
        },
        "/metrics" => HttpResponse {
            content_type: "text/plain; version=0.0.4; charset=utf-8",
            ..HttpResponse::text("200 OK", source.metrics())
        },
        _ => HttpResponse::text("404 Not Found", "see /, /metrics, /healthz and /readyz\n"),
    }
}

/// Whether the header has a monitor key or a key that [`Secret::accepts_password`] accepts, as a
/// bearer token or a Basic password with any user name.
fn is_authorized(authorization: Option<&str>, secret: &Secret) -> bool {
    let Some((scheme, value)) = authorization.and_then(|value| value.split_once(' ')) else {
        return false;
    };
    let value = value.trim();
    let accepts = |key: &str| is_monitor_key(secret, key) | secret.accepts_password(key);
    if scheme.eq_ignore_ascii_case("bearer") {
        return accepts(value);
    }
    let decoded = BASE64_STANDARD.decode(value).ok().and_then(|text| String::from_utf8(text).ok());
    scheme.eq_ignore_ascii_case("basic")
        && decoded
            .as_deref()
            .and_then(|text| text.split_once(':'))
            .is_some_and(|(_, key)| accepts(key))
}
