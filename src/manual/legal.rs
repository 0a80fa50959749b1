//! The software bill of materials (SBOM) and the licence notices of the dependencies. They are
//! embedded only if `installer/bill-of-materials` ran before the build.

use std::borrow::Cow;

use rust_embed::Embed;

pub const NOT_EMBEDDED_MESSAGE: &str =
    "this build has none, because `installer/bill-of-materials` did not run before it";

#[derive(Embed)]
#[folder = "../../static/legal/"]
#[allow_missing = true]
struct LegalFiles;

/// Returns the bill of materials for a build target, as CycloneDX in JSON.
pub fn bill_of_materials(target_triple: &str) -> Option<Cow<'static, [u8]>> {
    Some(LegalFiles::get(&format!("{target_triple}.cdx.json"))?.data)
}

pub fn licence_notices(target_triple: &str) -> Option<Cow<'static, [u8]>> {
    Some(LegalFiles::get(&format!("{target_triple}.notices.txt"))?.data)
}
