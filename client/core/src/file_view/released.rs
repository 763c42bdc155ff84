//! Names that this module had in earlier releases. Programs written against them still compile.

use super::{FileView, Invalidation, KernelRefresh, Measured};

#[deprecated = "now called `KernelRefresh`"]
pub type Showing = KernelRefresh;
#[deprecated = "now called `Invalidation`"]
pub type ShowingNeed = Invalidation;

#[expect(non_upper_case_globals, reason = "these were variants")]
impl Invalidation {
    #[deprecated = "now called `NotNeeded`"]
    pub const No: Invalidation = Invalidation::NotNeeded;
    #[deprecated = "now called `Needed`"]
    pub const Yes: Invalidation = Invalidation::Needed;
}

impl FileView {
    #[deprecated = "now called `needs_refresh`"]
    pub fn needs_showing(&self, found: &Measured) -> Invalidation {
        self.needs_refresh(found)
    }
}
