//! Serves the web console: a page at `/`, and its scripts and styles under `/console/`.
//!
//! The files in `assets/` are embedded as they are. They hold no data, so they need no token. The page gets everything
//! else from the HTTP API, with the token that its user enters.

mod files;
mod settings;

use axum::http::header::{
    ALLOW, CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, ETAG, IF_NONE_MATCH,
    REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};

use self::files::FILES;

/// Allows only the console's own files and its own API. Trusted Types without a policy make the browser refuse every
/// assignment of a string as HTML, so a payload cannot become markup even through a bug in a script.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
    connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
    require-trusted-types-for 'script'; trusted-types 'none'";

/// Responds to a request for one of the console's files. Returns `None` if the path names none.
pub(super) fn serve(parts: &Parts) -> Option<Response> {
    let name = match parts.uri.path() {
        "/" => "index.html",
        path => path.strip_prefix("/console/")?,
    };
    let content: &'static str = match name {
        settings::NAME => settings::SCRIPT.as_str(),
        _ => FILES.iter().find(|(found, _)| *found == name)?.1,
    };
    if !matches!(parts.method, Method::GET | Method::HEAD) {
        return Some((StatusCode::METHOD_NOT_ALLOWED, [(ALLOW, "GET,HEAD")]).into_response());
    }
    let tag = format!("\"{:08x}\"", crc32fast::hash(content.as_bytes()));
    let headers = [
        (CONTENT_TYPE, content_type(name)),
        (CONTENT_SECURITY_POLICY, POLICY),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (REFERRER_POLICY, "same-origin"),
        // The browser asks again each time, so it never mixes the files of two versions.
        (CACHE_CONTROL, "no-cache"),
        (ETAG, &tag),
    ];
    let cached = parts.headers.get(IF_NONE_MATCH);
    Some(if cached.is_some_and(|cached| *cached == *tag) {
        (StatusCode::NOT_MODIFIED, headers).into_response()
    } else {
        (headers, content).into_response()
    })
}

fn content_type(name: &str) -> &'static str {
    match name.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/javascript; charset=utf-8",
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::path::Path;

    use axum::http::Request;

    use super::*;

    fn request(method: &str, path: &str, tag: &str) -> Option<Response> {
        let request = Request::builder().method(method).uri(path);
        let request = request.header(IF_NONE_MATCH, tag).body(()).unwrap();
        serve(&request.into_parts().0)
    }

    #[test]
    fn every_file_of_the_assets_directory_is_embedded() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/http/console/assets");
        let mut pending = vec![root.clone()];
        let mut found = BTreeSet::new();
        while let Some(path) = pending.pop() {
            match path.read_dir() {
                Ok(entries) => pending.extend(entries.map(|entry| entry.unwrap().path())),
                Err(_) => _ = found.insert(path.strip_prefix(&root).unwrap().to_owned()),
            }
        }
        // Type declarations are only for the type checker.
        found.retain(|path| path.extension().is_some_and(|kind| kind != "ts"));
        let embedded: BTreeSet<_> = FILES.iter().map(|(name, _)| name.into()).collect();
        assert_eq!(found, embedded);
    }

    #[test]
    fn the_page_has_a_policy_and_is_not_sent_again_while_it_is_unchanged() {
        let page = request("GET", "/", "\"old\"").unwrap();
        assert_eq!(page.status(), StatusCode::OK);
        assert_eq!(page.headers()[CONTENT_TYPE], "text/html; charset=utf-8");
        assert_eq!(page.headers()[CONTENT_SECURITY_POLICY], POLICY);
        let again = request("GET", "/", page.headers()[ETAG].to_str().unwrap());
        assert_eq!(again.unwrap().status(), StatusCode::NOT_MODIFIED);
    }

    #[test]
    fn other_paths_and_methods_get_no_file() {
        for path in ["/console/", "/console/../mod.rs", "/main.js"] {
            assert!(request("GET", path, "").is_none(), "{path}");
        }
        let refused = request("DELETE", "/console/main.js", "").unwrap();
        assert_eq!(refused.status(), StatusCode::METHOD_NOT_ALLOWED);
    }
}
