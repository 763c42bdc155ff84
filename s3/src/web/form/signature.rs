//! The signature of a form, in version 4 or 2. Both sign the policy, which covers all other fields.

use super::Fields;
use crate::auth::signature::v4::{ALGORITHM, parse_credential, signature_matches, signing_key};
use crate::http::error::{Kind, Result};
use data_encoding::BASE64;
use ring::hmac;

pub struct FormSignature<'a> {
    pub key_id: String,
    /// The credential scope; `None` in signature version 2.
    scope: Option<String>,
    policy: &'a str,
    signature: &'a str,
}

impl<'a> FormSignature<'a> {
    pub fn of(fields: &'a Fields) -> Result<FormSignature<'a>> {
        if ["policy", "x-amz-signature", "signature"].iter().all(|name| fields.get(name).is_none()) {
            let message = "the form is not signed; its policy and signature must come before its file";
            return Err(Kind::AccessDenied.because(message));
        }
        let kind = Kind::InvalidArgument;
        let field = |name: &str| {
            let lacking = || kind.because(format!("the form lacks the field {name} before its file"));
            fields.get(name).ok_or_else(lacking)
        };
        let policy = field("policy")?;
        if let Some(key_id) = fields.get("awsaccesskeyid") {
            let signature = field("signature")?;
            return Ok(FormSignature { key_id: key_id.into(), scope: None, policy, signature });
        }
        if field("x-amz-algorithm")? != ALGORITHM {
            return Err(kind.because(format!("x-amz-algorithm must be {ALGORITHM}")));
        }
        let (key_id, scope) = parse_credential(field("x-amz-credential")?, field("x-amz-date")?, kind)?;
        Ok(FormSignature { key_id, scope: Some(scope), policy, signature: field("x-amz-signature")? })
    }

    /// Compares the signature with the one that the secret makes.
    pub fn verify(&self, secret: &[u8]) -> Result<()> {
        let is_right = match &self.scope {
            Some(scope) => signature_matches(&signing_key(secret, scope), self.policy, self.signature),
            None => BASE64.decode(self.signature.as_bytes()).is_ok_and(|tag| {
                let key = hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, secret);
                hmac::verify(&key, self.policy.as_bytes(), &tag).is_ok()
            }),
        };
        let message = "the signature of the form does not match its policy; check the secret of the S3 key";
        if is_right { Ok(()) } else { Err(Kind::SignatureDoesNotMatch.because(message)) }
    }
}
