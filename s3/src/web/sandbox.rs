//! Keeps uploaded pages from using the gateway's origin. All buckets share that origin, and its cookies are
//! shared with every other port of the host, such as that of the dashboard.

use crate::http::answer::Answer;
use hyper::header::CONTENT_TYPE;

/// Without `allow-same-origin`, a page gets an opaque origin. Its scripts still run, but with no more access
/// than a foreign site has.
const SANDBOX_CSP: &str = "sandbox allow-scripts allow-forms allow-modals allow-popups allow-downloads";

/// Adds the sandbox headers to an object's response. `Content-Type` must already be final.
pub fn add_headers(answer: Answer) -> Answer {
    let kind = answer.headers.get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok());
    let answer = if kind.is_some_and(is_passive_media) {
        answer
    } else {
        answer.with_header("content-security-policy", SANDBOX_CSP)
    };
    answer.with_header("x-content-type-options", "nosniff")
}

/// Whether browsers show this type with a viewer of their own. Such a viewer runs no scripts in the origin,
/// and can fail in a sandbox.
fn is_passive_media(content_type: &str) -> bool {
    let essence = content_type.split(';').next().unwrap_or("").trim().to_ascii_lowercase();
    let is_media = essence.split_once('/').is_some_and(|(kind, format)| {
        let is_word =
            !format.is_empty() && format.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
        ["image", "audio", "video"].contains(&kind) && is_word && !format.contains("svg")
    });
    // A list of types is never passive: browsers use the last type, and only the first was checked.
    (is_media || essence == "application/pdf") && !content_type.contains(',')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_that_can_be_a_page_is_confined() {
        let is_confined = |kind| {
            let headers = add_headers(Answer::ok().with_header("content-type", kind)).headers;
            assert_eq!(headers["x-content-type-options"], "nosniff");
            headers.contains_key("content-security-policy")
        };
        for kind in ["application/pdf", "Image/PNG", "video/mp4; codecs=avc1"] {
            assert!(!is_confined(kind), "{kind}");
        }
        let lists = ["image/png,text/html", "application/pdf;a=b, text/html"];
        for kind in
            ["text/html", "image/svg+xml", "video/a+xml", "text/xml", "image/", "é", ""].iter().chain(&lists)
        {
            assert!(is_confined(kind), "{kind}");
        }
    }
}
