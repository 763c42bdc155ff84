//! Requests and answers as HTTP has them, with their errors, documents and limits. This folder imports no
//! other, and sends no request to the cluster.

pub(crate) mod answer;
pub(crate) mod connections;
pub(crate) mod error;
pub(crate) mod limits;
pub(crate) mod record;
pub(crate) mod request;
pub(crate) mod socket;
pub(crate) mod time;
pub(crate) mod tls;
pub(crate) mod xml;
