//! Controls a headless Chromium through its [debugging protocol].
//!
//! [debugging protocol]: https://chromedevtools.github.io/devtools-protocol/

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use pawl_fixtures::{demo::TIMEOUT, wait::wait_for};
use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};

const PROGRAMS: [&str; 3] = [
    "/usr/bin/chromium",
    "/usr/bin/chromium-browser",
    "/usr/bin/google-chrome",
];

const FLAGS: [&str; 11] = [
    "--headless",
    "--no-sandbox",
    "--disable-gpu",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--disable-dev-shm-usage",
    "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
    "--remote-debugging-pipe",
];

/// A browser with one tab. Dropping it kills the browser.
pub(super) struct Browser {
    process: Child,
    requests: ChildStdin,
    responses: BufReader<ChildStdout>,
    session: Option<Value>,
    last_id: u64,
    _profile: TempDir,
}

impl Browser {
    /// Opens the bank's page at `url` in a window that is 1280 px wide, and waits for its data.
    pub(super) async fn open(url: &str) -> Self {
        let mut browser = Self::launch();

        let blank = json!({"url": "about:blank"});
        let tab = browser.call("Target.createTarget", blank).await;
        let tab = json!({"targetId": tab["targetId"], "flatten": true});
        let attached = browser.call("Target.attachToTarget", tab).await;
        browser.session = Some(attached["sessionId"].clone());

        browser.resize(1280).await;
        browser.call("Page.navigate", json!({"url": url})).await;
        browser.wait_for("#link", &["live"]).await;
        browser
    }

    fn launch() -> Self {
        let Some(program) = PROGRAMS.iter().find(|path| Path::new(path).exists()) else {
            panic!(
                "this test needs a browser: apt-get install -y --no-install-recommends chromium"
            );
        };

        // Chromium reads requests from file descriptor 3, and writes responses to 4.
        let profile = tempfile::tempdir().unwrap();
        let mut command = Command::new("sh");
        command.args(["-c", r#"exec "$0" "$@" 3<&0 4>&1 </dev/null >&2"#, program]);
        command.args(FLAGS);
        command.arg(format!("--user-data-dir={}", profile.path().display()));
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        command.stderr(Stdio::null()).process_group(0);

        let mut process = command.spawn().unwrap();
        Self {
            requests: process.stdin.take().unwrap(),
            responses: BufReader::new(process.stdout.take().unwrap()),
            process,
            session: None,
            last_id: 0,
            _profile: profile,
        }
    }

    /// Sends a request, and returns its result. Each message is JSON, followed by a zero byte.
    async fn call(&mut self, method: &str, params: Value) -> Value {
        self.last_id += 1;
        let mut request = json!({"id": self.last_id, "method": method, "params": params});
        if let Some(session) = &self.session {
            request["sessionId"] = session.clone();
        }
        let request = format!("{request}\0");
        self.requests.write_all(request.as_bytes()).await.unwrap();

        loop {
            let mut bytes = Vec::new();
            let read = self.responses.read_until(0, &mut bytes);
            tokio::time::timeout(TIMEOUT, read).await.unwrap().unwrap();
            assert_eq!(bytes.pop(), Some(0), "the browser has exited");

            let mut message: Value = serde_json::from_slice(&bytes).unwrap();
            if message["id"] == self.last_id {
                assert!(message["error"].is_null(), "{method}: {message}");
                return message["result"].take();
            }
        }
    }

    /// Runs JavaScript in the page, and returns the value of its last expression.
    pub(super) async fn evaluate(&mut self, script: &str) -> Value {
        let params = json!({"expression": script, "returnByValue": true, "awaitPromise": true});
        let mut result = self.call("Runtime.evaluate", params).await;
        assert!(result["exceptionDetails"].is_null(), "{script}: {result}");
        result["result"]["value"].take()
    }

    /// Returns the value of the JavaScript `expression` for each element `e` that matches
    /// `selector` and is not hidden.
    pub(super) async fn map(&mut self, selector: &str, expression: &str) -> Vec<Value> {
        let all = format!("[...document.querySelectorAll({})]", json!(selector));
        let script = format!("{all}.filter((e) => e.checkVisibility()).map((e) => {expression})");
        serde_json::from_value(self.evaluate(&script).await).unwrap()
    }

    /// Returns the visible text of each element that matches `selector`, with single spaces.
    pub(super) async fn texts(&mut self, selector: &str) -> Vec<String> {
        let text = r#"(e.innerText ?? e.textContent).trim().replace(/\s+/g, " ")"#;
        serde_json::from_value(self.map(selector, text).await.into()).unwrap()
    }

    /// Waits until the elements that match `selector` have the `expected` texts.
    pub(super) async fn wait_for(&mut self, selector: &str, expected: &[&str]) {
        let is_expected = |texts: &[String]| texts == expected;
        self.wait_until(selector, is_expected).await;
    }

    /// Waits until the texts of the elements that match `selector` meet `condition`.
    pub(super) async fn wait_until(
        &mut self,
        selector: &str,
        condition: impl Fn(&[String]) -> bool,
    ) {
        wait_for(selector)
            .within(TIMEOUT)
            .every(Duration::from_millis(200))
            .until_ok(async || {
                let texts = self.texts(selector).await;
                condition(&texts).ok_or(texts)
            })
            .await;
    }

    /// Sets the width of the window, in CSS pixels, and waits until the page is drawn again.
    pub(super) async fn resize(&mut self, width: u32) {
        let size = json!({"width": width, "height": 800, "deviceScaleFactor": 1, "mobile": false});
        self.call("Emulation.setDeviceMetricsOverride", size).await;
        self.evaluate("new Promise(requestAnimationFrame)").await;
    }

    pub(super) async fn use_dark_colours(&mut self) {
        let dark = json!({"features": [{"name": "prefers-color-scheme", "value": "dark"}]});
        self.call("Emulation.setEmulatedMedia", dark).await;
    }

    /// Saves what the window shows in `target/screenshots`.
    pub(super) async fn save_screenshot(&mut self, name: &str) {
        let image = self.call("Page.captureScreenshot", json!({})).await;
        let png = BASE64_STANDARD.decode(image["data"].as_str().unwrap());

        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/screenshots");
        std::fs::create_dir_all(&dir).unwrap();
        std::fs::write(dir.join(format!("{name}.png")), png.unwrap()).unwrap();
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let group = self.process.id().map(u32::cast_signed);
        if let Some(group) = group.and_then(Pid::from_raw) {
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}
