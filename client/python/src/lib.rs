//! `cairnfs._native`: the client library for Python. `cairnfs/_native.pyi` has the signatures, and the
//! modules beside it adapt them to fsspec.

mod cluster;
mod connect;
mod errors;
mod files;
mod session;

use pyo3::prelude::*;

#[pymodule]
fn _native(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add_class::<cluster::Cluster>()?;
    module.add_class::<cluster::Stat>()?;
    module.add_class::<files::Reader>()?;
    module.add_class::<files::Writer>()
}
