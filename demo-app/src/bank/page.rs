//! The live page: three files that are embedded in the program.

/// Allows only the page's own files, no inline scripts, and no frames.
pub(super) const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src 'self' data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// The media type and the text of the page's file `name`. The empty name is the page itself.
pub(super) fn file(name: &str) -> Option<(&'static str, &'static str)> {
    match name {
        "" => Some(("text/html; charset=utf-8", include_str!("page/index.html"))),
        "page.css" => Some(("text/css; charset=utf-8", include_str!("page/page.css"))),
        "page.js" => Some((
            "text/javascript; charset=utf-8",
            include_str!("page/page.js"),
        )),
        _ => None,
    }
}
