//! Tells browsers which origins may use the gateway (CORS). That grants no rights: a page still needs a
//! signature for all that is not public.

use crate::http::answer::Answer;
use crate::http::error::{Kind, Result, quoted};
use crate::http::request::Head;
use crate::http::xml::Xml;
use hyper::header::HeaderValue;

const METHODS: [&str; 5] = ["GET", "HEAD", "PUT", "POST", "DELETE"];
/// For how long a browser may remember the answer to a preflight request, in seconds.
const MAX_AGE_SECONDS: u32 = 600;

/// The origins that the operator has allowed. `*` stands for all.
pub struct Cors(Vec<String>);

impl Cors {
    pub fn new(origins: Vec<String>) -> Cors {
        Cors(origins)
    }

    pub fn is_off(&self) -> bool {
        self.0.is_empty()
    }

    /// The value of `Access-Control-Allow-Origin` for a request from this origin, if that is allowed.
    fn allowed_origin(&self, origin: &[u8]) -> Option<&str> {
        self.0.iter().map(String::as_str).find(|known| *known == "*" || known.as_bytes() == origin)
    }

    /// Answers `OPTIONS`, with which a browser asks before it sends a request. `add_headers` adds the origin.
    pub fn preflight(&self, head: &Head) -> Result<Answer> {
        let (Some(origin), Some(method)) =
            (head.header("origin"), head.header("access-control-request-method"))
        else {
            let message = "OPTIONS needs the headers Origin and Access-Control-Request-Method";
            return Err(Kind::InvalidRequest.because(message));
        };
        if self.allowed_origin(origin.as_bytes()).is_none() {
            return Err(Kind::AccessForbidden.because(format!(
                "pages of the origin {} may not use this gateway; `cairn s3 --cors ORIGIN` allows that",
                quoted(origin)
            )));
        }
        if !METHODS.contains(&method) {
            return Err(Kind::AccessForbidden.because(format!("S3 has no method {}", quoted(method))));
        }
        let answer = Answer::ok()
            .with_header("access-control-allow-methods", METHODS.join(", "))
            .with_header("access-control-max-age", MAX_AGE_SECONDS.to_string());
        Ok(answer
            .with_opt_header("access-control-allow-headers", head.header("access-control-request-headers")))
    }

    /// Lets a page of an allowed origin read an answer with all its headers, also if it is an error.
    pub fn add_headers(&self, answer: Answer, origin: Option<&HeaderValue>) -> Answer {
        if self.is_off() {
            return answer;
        }
        // Without `Vary`, a cache could serve a page a response that lacks the CORS headers.
        let answer = answer.varying_by("Origin");
        let Some(allowed) = origin.and_then(|origin| self.allowed_origin(origin.as_bytes())) else {
            return answer;
        };
        // The wildcard would do for browsers, but some libraries look for `ETag` in this list.
        answer
            .with_header("access-control-allow-origin", allowed)
            .with_header("access-control-expose-headers", "ETag, *")
    }

    pub fn to_xml(&self) -> Xml {
        let mut xml = Xml::new("CORSConfiguration");
        xml.element("CORSRule", |xml| {
            xml.repeated("AllowedOrigin", &self.0)
                .repeated("AllowedMethod", METHODS)
                .text("AllowedHeader", "*");
            xml.text("ExposeHeader", "ETag").text("MaxAgeSeconds", MAX_AGE_SECONDS);
        });
        xml
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::request::tests::head;

    #[test]
    fn only_an_origin_that_is_listed_exactly_is_allowed() {
        let allows = |listed: &[&str], origin: &str| {
            let cors = Cors::new(listed.iter().map(|origin| (*origin).into()).collect());
            let asked = head("OPTIONS /b/k", &[("origin", origin), ("access-control-request-method", "PUT")]);
            let marked = cors.add_headers(Answer::ok(), asked.headers.get("origin")).headers;
            assert_eq!(marked.contains_key("access-control-allow-origin"), cors.preflight(&asked).is_ok());
            assert_eq!(marked.contains_key("vary"), !listed.is_empty());
            cors.preflight(&asked).is_ok()
        };
        assert!(allows(&["https://a.test"], "https://a.test") && allows(&["*"], "https://a.test"));
        assert!(!allows(&[], "https://a.test"));
        for other in ["http://a.test", "https://a.test:1", "https://a.test.b", "https://ba.test", "null", "*"]
        {
            assert!(!allows(&["https://a.test"], other), "{other}");
        }
    }
}
