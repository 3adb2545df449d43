//! Tests the status page in headless Chromium (Debian packages chromium and chromium-driver). Not
//! run by default:
//!
//!     cargo test --test status_page
//!
//! Set `DFS_PICTURES=DIRECTORY` to save screenshots.
#![allow(clippy::disallowed_methods)]

use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use dfs_test_support::http::{http_address, request};
use dfs_test_support::{Cluster, Mount, Options, TempDir, free_port, require, run, wait_until};
use serde_json::{Value, json};

/// A WebDriver session. The browser and the driver exit on drop.
struct Browser {
    driver: Child,
    address: String,
    session: String,
    profile: TempDir,
}

impl Browser {
    fn start() -> Browser {
        let port = free_port();
        let driver = Command::new("chromedriver")
            .arg(format!("--port={port}"))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("chromedriver starts");
        let address = format!("127.0.0.1:{port}");
        let profile = TempDir::new();
        let mut browser = Browser { driver, address, session: String::new(), profile };
        wait_until(Duration::from_secs(20), "chromedriver answers", || {
            request(&browser.address, "GET", "/status", &[], "").is_ok()
        });
        let profile = format!("--user-data-dir={}", browser.profile.path().display());
        let mut arguments =
            vec!["--headless", "--disable-gpu", "--no-first-run", "--hide-scrollbars", &profile];
        // Chromium does not start as root otherwise.
        if nix::unistd::geteuid().is_root() {
            arguments.push("--no-sandbox");
        }
        let options = json!({ "goog:chromeOptions": { "args": arguments } });
        let wanted = json!({ "capabilities": { "alwaysMatch": options } });
        let session = browser.call("/session", &wanted);
        browser.session = session["sessionId"].as_str().expect("a session").to_string();
        browser
    }

    fn call(&self, path: &str, body: &Value) -> Value {
        let headers = ["Content-Type: application/json"];
        let (code, _, text) =
            request(&self.address, "POST", path, &headers, &body.to_string()).expect("an answer");
        assert_eq!(code, 200, "{path}: {text}");
        serde_json::from_str::<Value>(&text).expect("JSON")["value"].take()
    }

    /// Sends a WebDriver command to the session.
    fn in_session(&self, what: &str, body: &Value) -> Value {
        self.call(&format!("/session/{}/{what}", self.session), body)
    }

    fn open(&self, url: &str) {
        self.in_session("url", &json!({ "url": url }));
    }

    /// Evaluates JavaScript in the page.
    fn run(&self, script: &str) -> Value {
        self.in_session("execute/sync", &json!({ "script": script, "args": [] }))
    }

    /// The visible text of the page.
    fn text(&self) -> String {
        self.run("return document.body.innerText").as_str().expect("text").to_string()
    }

    /// Waits until the page contains `wanted`. Returns the elapsed time.
    fn wait_for(&self, within: Duration, wanted: &str) -> Duration {
        let started = Instant::now();
        wait_until(within, wanted, || self.text().contains(wanted));
        started.elapsed()
    }

    /// Sends a command of the Chrome DevTools Protocol.
    fn command(&self, name: &str, parameters: Value) -> Value {
        self.in_session("goog/cdp/execute", &json!({ "cmd": name, "params": parameters }))
    }

    /// Saves a full-page screenshot. `scheme` is `light` or `dark`.
    fn screenshot(&self, name: &str, width: u32, scheme: &str) {
        let Ok(directory) = std::env::var("DFS_PICTURES") else { return };
        let feature = json!([{ "name": "prefers-color-scheme", "value": scheme }]);
        self.command("Emulation.setEmulatedMedia", json!({ "features": feature }));
        let size =
            json!({ "width": width, "height": 700, "deviceScaleFactor": 1, "mobile": width < 600 });
        self.command("Emulation.setDeviceMetricsOverride", size);
        // Wait for the next redraw, which happens every second.
        self.run(
            "window.isDrawn = false; \
            new MutationObserver(() => { window.isDrawn = true; }) \
                .observe(document.body, { childList: true, subtree: true });",
        );
        wait_until(Duration::from_secs(10), "the page draws itself again", || {
            self.run("return window.isDrawn") == true
        });
        let screenshot = self
            .command("Page.captureScreenshot", json!({ "captureBeyondViewport": true }))["data"]
            .as_str()
            .and_then(|data| BASE64_STANDARD.decode(data).ok())
            .expect("a picture");
        fs::write(Path::new(&directory).join(name), screenshot).expect("a file for the picture");
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // Killing only the driver would leak the browser.
        let _ = request(&self.address, "DELETE", &format!("/session/{}", self.session), &[], "");
        let _ = self.driver.kill();
        let _ = self.driver.wait();
    }
}

#[test]
fn shows_node_failure_within_seconds() {
    require!(Fuse, Chromedriver);
    let extra = vec!["--http", "127.0.0.1:0"];
    let mut cluster = Cluster::start_with(4, Options { extra, ..Options::default() });
    let mount = Mount::new(&cluster);
    for number in 0..40 {
        let path = mount.path().join(number.to_string());
        fs::write(path, dfs_test_support::random_bytes(number, 1 << 20)).unwrap();
    }
    let leader = cluster.leader();
    let mut others = (0..4).filter(|&index| cluster.nodes[index].id != leader);
    let seen = others.next().unwrap();
    let dead = others.next().unwrap();
    let dead_address = cluster.nodes[dead].address.clone();

    let browser = Browser::start();
    browser.open(&format!("http://{}/", http_address(&cluster.nodes[seen])));
    browser.wait_for(Duration::from_secs(20), "Healthy: 4 nodes");
    let text = browser.text();
    assert!(cluster.nodes.iter().all(|node| text.contains(&node.address)), "{text}");
    browser.screenshot("wide.png", 1200, "light");
    browser.screenshot("phone.png", 390, "light");
    browser.screenshot("dark.png", 1200, "dark");

    cluster.nodes[dead].kill();
    let took = browser.wait_for(Duration::from_secs(10), &format!("{dead_address} is down"));
    println!("the page said after {took:?} that a node is down");
    browser.screenshot("down.png", 1200, "light");

    cluster.nodes[seen].kill();
    let took = browser.wait_for(Duration::from_secs(10), "This node has not responded");
    println!("the page said after {took:?} that its own node does not answer");
    browser.screenshot("silent.png", 1200, "light");
}

/// A follower polls the other nodes for usage and clients only while its page is open. The page
/// must not show zeros while it waits for the first results.
#[test]
fn shows_no_placeholder_zeros() {
    require!(Fuse, Chromedriver);
    let extra = vec!["--http", "127.0.0.1:0"];
    let cluster = Cluster::start_with(3, Options { extra, ..Options::default() });
    let mount = Mount::new(&cluster);
    fs::write(mount.path().join("file"), dfs_test_support::random_bytes(1, 16 << 20)).unwrap();
    cluster.dfs_ok(&["sync"]);
    let leader = cluster.leader();
    let other = cluster.nodes.iter().find(|node| node.id != leader).unwrap();
    let browser = Browser::start();
    let note_all = "window.shown = []; new MutationObserver(() => { \
        if (document.body) window.shown.push(document.body.innerText); \
    }).observe(document, { childList: true, subtree: true });";
    browser.command("Page.addScriptToEvaluateOnNewDocument", json!({ "source": note_all }));
    browser.open(&format!("http://{}/", http_address(other)));
    browser.wait_for(Duration::from_secs(20), "requests/s");
    browser.screenshot("first.png", 1200, "light");
    let shown = browser.run("return window.shown.join('\\n')");
    let shown = shown.as_str().expect("text");
    assert!(shown.contains("% full"), "{shown}");
    for zero in ["No clients connected", "\n0 B of", "No activity data", "Cannot get the cluster"] {
        assert!(!shown.contains(zero), "{zero}: {shown}");
    }
}

/// A bookmark can carry the key as the password in its URL.
#[test]
fn accepts_key_in_url() {
    require!(Chromedriver);
    let temp = TempDir::new();
    let secret = temp.path().join("secret").to_str().unwrap().to_string();
    run("dfs", &["keygen", &secret], None).ok();
    let key = run("dfs", &["keygen", "--role", "monitor", "--secret-file", &secret, "-"], None);
    let extra = vec!["--http", "127.0.0.1:0", "--secret-file", secret.leak()];
    let cluster = Cluster::start_with(1, Options { extra, ..Options::default() });
    let browser = Browser::start();
    let http = http_address(&cluster.nodes[0]);
    browser.open(&format!("http://me:{}@{http}/", key.text().trim()));
    browser.wait_for(Duration::from_secs(20), "requests/s");
}

#[test]
fn mount_page_reports_unreachable_cluster() {
    require!(Fuse, Chromedriver);
    let mut cluster = Cluster::start_with(3, Options::default());
    let http = format!("127.0.0.1:{}", free_port());
    let _mount = Mount::with(&["--nodes", &cluster.addresses(), "--http", &http]);
    // Kill all nodes, because a survivor would still respond with a status.
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    let browser = Browser::start();
    browser.open(&format!("http://{http}/"));
    browser.wait_for(Duration::from_secs(20), "Cannot get the cluster status: ");
}

/// Starts one node and opens its page.
fn page_of_one_node() -> (Cluster, Browser) {
    let extra = vec!["--http", "127.0.0.1:0"];
    let cluster = Cluster::start_with(1, Options { extra, ..Options::default() });
    let browser = Browser::start();
    browser.open(&format!("http://{}/", http_address(&cluster.nodes[0])));
    browser.wait_for(Duration::from_secs(20), "requests/s");
    (cluster, browser)
}

#[test]
fn shows_free_space_first() {
    require!(Chromedriver);
    let (_cluster, browser) = page_of_one_node();
    browser.wait_for(Duration::from_secs(20), " free of ");

    let text = browser.text();
    let (top, _) = text.split_once("Throughput").expect("the charts");
    assert!(top.contains("iB free of "), "{text}");
}

#[test]
fn escapes_html_in_names() {
    require!(Chromedriver);
    let (cluster, browser) = page_of_one_node();
    cluster.dfs_ok(&["mkdir", "/<b>bold"]);
    wait_until(Duration::from_secs(30), "the directory is among the busiest", || {
        cluster.dfs_ok(&["ls", "/<b>bold"]);
        browser.text().contains("/<b>bold")
    });
}

/// Browsers throttle background tabs. The test simulates that by backdating the chart's points.
#[test]
fn backfills_charts_after_pause() {
    require!(Chromedriver);
    let (cluster, browser) = page_of_one_node();
    cluster.dfs_input(&["put", "-", "/file"], &dfs_test_support::random_bytes(1, 3 << 20)).ok();
    let pause = || drop(browser.run("points.forEach((point) => { point.at -= 2 * PERIOD; });"));
    pause();
    wait_until(Duration::from_secs(30), "the charts are backfilled", || {
        let is_drawn = browser.run(
            "const now = performance.now() / 1000; \
            return past.some(({ at, written }) => now - at < PERIOD && written > 0);",
        ) == true;
        // The write takes a few seconds to appear in the node's history.
        if !is_drawn {
            pause();
        }
        is_drawn
    });
}
