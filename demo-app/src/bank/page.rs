//! The live page, which consists of four files that are embedded in the executable.

/// Allows only the page's own files, and forbids inline scripts and framing.
pub(super) const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src 'self' data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// Returns the media type and contents of the file `name`. The empty name refers to the page
/// itself.
pub(super) fn file(name: &str) -> Option<(&'static str, &'static str)> {
    match name {
        "" => Some(("text/html; charset=utf-8", include_str!("page/index.html"))),
        "page.css" => Some(("text/css; charset=utf-8", include_str!("page/page.css"))),
        "page.js" => Some((
            "text/javascript; charset=utf-8",
            include_str!("page/page.js"),
        )),
        "timeline.js" => Some((
            "text/javascript; charset=utf-8",
            include_str!("page/timeline.js"),
        )),
        _ => None,
    }
}
