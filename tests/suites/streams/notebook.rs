//! Steps in which the page of Jupyter runs code in a kernel, over a WebSocket.

use std::cell::RefCell;

use regent_harness::{eventually, eventually_or};
use serde_json::{Value, json};

use super::browser::{Browser, ENTER, SHIFT};

const CELL: &str = ".jp-Notebook .cm-content";
/// Creates a notebook with a Python kernel and an empty cell.
pub(crate) const CREATE: &str = "const headers = {'x-xsrftoken': document.cookie.match(/_xsrf=([^;]*)/)[1]};
    const cells = [{cell_type: 'code', execution_count: null, metadata: {}, outputs: [], source: ''}];
    const metadata = {kernelspec: {name: 'python3', display_name: 'Python 3'}};
    const content = {nbformat: 4, nbformat_minor: 4, metadata, cells};
    const body = JSON.stringify({type: 'notebook', content});
    return fetch('/api/contents/test.ipynb', {method: 'PUT', headers, body}).then(answer => answer.status);";
/// Returns the name of the kernel and its status, such as `Python 3 (ipykernel): idle`.
const KERNEL: &str = "const name = document.querySelector('.jp-Toolbar-kernelName')?.innerText;
    return name + ': ' + document.querySelector('.jp-Notebook-ExecutionIndicator')?.dataset.status";
const OUTPUTS: &str =
    "return [...document.querySelectorAll('.jp-OutputArea-output')].map(output => output.innerText)";

/// Opens the notebook at a path, and calculates a sum in its first cell.
pub(crate) async fn run_cell(browser: &Browser, path: &str) {
    browser.run(&format!("location.href = '{path}'")).await.unwrap();
    let kernel = RefCell::new(Value::Null);
    eventually_or("a kernel", &|| kernel.borrow().to_string(), || async {
        *kernel.borrow_mut() = browser.run(KERNEL).await.unwrap_or_else(Value::String);
        let kernel = kernel.borrow();
        let is_ready = |kernel: &str| kernel.starts_with("Python") && kernel.ends_with(": idle");
        kernel.as_str().is_some_and(is_ready).then_some(())
    })
    .await;
    browser.type_into(CELL, &format!("1+1{SHIFT}{ENTER}")).await;
    eventually("the result of the code", || async {
        (browser.run(OUTPUTS).await.ok()? == json!(["2"])).then_some(())
    })
    .await;
}
