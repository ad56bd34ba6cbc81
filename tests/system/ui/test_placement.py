"""Search, the block map and the actions on a prefix."""

import re

from playwright.sync_api import expect

from tests.system.ui.cluster import make_prompt
from tests.system.ui.dashboard import ADMIN_KEY

_ANNOUNCE_PASTE = """(element, text) => {
  const clipboardData = new DataTransfer();
  clipboardData.setData("text/plain", text);
  element.dispatchEvent(new ClipboardEvent("paste", {clipboardData}));
}"""


def test_search_finds_a_new_prefix_by_text_tokens_key_and_request(ui, cluster):
    stored = cluster.store("confidential", 7)
    tokens = cluster.http.post(f"{cluster.url}/tokenize", json={"model": cluster.model, "prompt": stored.prompt}).json()["tokens"]
    ui.search(stored.prompt)
    ui.expect_cells(stored.holder, 7)
    assert ui.count_cells(stored.other) == 0
    expect(ui.selection).to_contain_text("112 tokens")
    assert "confidential" not in ui.page.evaluate("JSON.stringify([location.href, localStorage, sessionStorage])")
    key = ui.selection.locator("code").inner_text()

    for query in (str(tokens), stored.request_id, f" {key.upper()}\n"):
        ui.click("Clear selection")
        ui.expect_cells(stored.holder, 0)
        ui.search(query)
        ui.expect_cells(stored.holder, 7)

    assert ADMIN_KEY not in ui.page.url
    ui.page.reload()
    ui.expect_cells(stored.holder, 7)


def test_dashboard_search_finds_a_cached_chat_prompt_and_its_tenant_from_the_message_text(ui, cluster):
    text = make_prompt("chat", 4)
    body = {"model": cluster.model, "messages": [{"role": "user", "content": text}], "max_tokens": 2, "kv_namespace": "acme"}
    cluster.http.post(f"{cluster.url}/v1/chat/completions", json=body).raise_for_status()
    ui.search(text, tenant="another")
    expect(ui.selection).to_contain_text("same model, tenant and cache salt")
    ui.search(text)
    expect(ui.selection).to_contain_text(re.compile("as a chat message.*acme"))
    ui.search(text * 2, tenant="acme")
    expect(ui.selection).to_contain_text("Actions apply to the 4 leading blocks")
    ui.search("too short")
    expect(ui.selection).to_contain_text("shorter than one block")


def test_search_finds_prompts_whose_line_endings_the_browser_has_changed(ui, cluster):
    ui.search(cluster.store("windows\r", 6).prompt)
    expect(ui.selection).to_contain_text("6 of 6 blocks")

    mixed = cluster.store("a\r\nb", 4).prompt
    ui.page.get_by_role("textbox", name="Search").evaluate(_ANNOUNCE_PASTE, mixed)
    ui.search(mixed)
    expect(ui.selection).to_contain_text("4 of 4 blocks")


def test_search_claims_an_eviction_only_for_a_request_that_had_blocks(ui, cluster):
    for text in ("hello", "cmpl-never-sent-to-this-fleet"):
        ui.search(text)
        expect(ui.selection).to_contain_text("No sidecar remembers")
        expect(ui.selection).not_to_contain_text("evicted")
        ui.click("Clear selection")
    ui.search(cluster.store("gone", 2).request_id)
    ui.click("Evict")
    ui.confirm("Evict")
    expect(ui.selection).to_contain_text("Its blocks were evicted")


def test_migrate_action_moves_a_prefix_on_the_placement_map(ui, cluster):
    stored = cluster.store("migrate", 9)
    ui.search(stored.prompt)
    ui.expect_cells(stored.holder, 9)
    ui.click("Migrate")
    ui.dialog.get_by_label("Source").select_option(stored.holder)
    ui.dialog.get_by_label("Destination").select_option(stored.other)
    ui.dialog.get_by_label("Move").check()
    assert ui.count_cells(stored.other) == 0
    ui.confirm("Migrate")
    ui.expect_cells(stored.other, 9)
    ui.expect_cells(stored.holder, 0)
    ui.show("Actions")
    expect(ui.row("Audit log", "migrate").first).to_contain_text(re.compile(f"{stored.holder}→{stored.other}.*admin.*succeeded"))


def test_migrating_a_prefix_in_the_ui_keeps_the_source_copy_by_default(ui, cluster):
    stored = cluster.store("copy", 8)
    ui.search(stored.prompt)
    for _ in range(2):
        ui.click("Migrate")
        ui.dialog.get_by_label("Source").select_option(stored.holder)
        ui.dialog.get_by_label("Destination").select_option(stored.other)
        ui.confirm("Migrate")
        ui.expect_cells(stored.other, 8)
        ui.expect_cells(stored.holder, 8)


def test_prefix_can_be_pinned_unpinned_and_evicted(ui, cluster):
    stored = cluster.store("pin", 5)
    ui.search(stored.prompt)
    ui.click("Evict")
    ui.click("Cancel")
    ui.click("Pin")
    ui.dialog.get_by_label("Hard pin").check()
    ui.confirm("Pin")
    expect(ui.selection.get_by_role("listitem").filter(has_text=stored.holder)).to_contain_text("hard pin")
    ui.click("Clear selection")
    ui.expect_cells(stored.holder, 5, "pinned")

    ui.row("Prefixes", "hard pin").get_by_role("link").click()
    ui.click("Unpin")
    ui.confirm("Unpin")
    expect(ui.row("Prefixes", "hard pin")).to_have_count(0)
    expect(ui.selection).not_to_contain_text("hard pin")
    ui.search(stored.prompt)
    ui.click("Evict")
    ui.confirm("Evict")
    expect(ui.selection).to_contain_text("Not cached on any instance")


def test_evicted_prompt_does_not_offer_to_evict_the_system_prompt_that_it_shared(ui, cluster):
    prompts = [make_prompt("system", 3) + make_prompt(topic, 2) for topic in ("first", "second")]
    for prompt in prompts:
        cluster.complete(prompt=prompt, max_tokens=2).raise_for_status()
    cluster.wait_quiet()
    ui.search(prompts[1])
    expect(ui.selection).to_contain_text("5 of 5 blocks")
    ui.click("Evict")
    ui.confirm("Evict")
    expect(ui.selection).to_contain_text("Actions apply to the 3 leading blocks")
    evict = ui.selection.get_by_role("button", name="Evict")
    assert evict.count() == 0
    ui.selection.locator("code").click()
    expect(evict).to_be_visible()


def test_dragging_zooms_and_the_back_button_returns(ui, cluster):
    holder = cluster.store("drag", 2).holder
    ui.grid(holder).click()
    expect(ui.panel("Block map")).to_contain_text("click a block")
    grid = ui.grid(holder)
    slots = []
    for position, action in (({"x": 200, "y": 30}, ui.page.mouse.down), ({"x": 500, "y": 120}, ui.page.mouse.up)):
        grid.hover(position=position)
        slots.append(ui.page.locator(".tooltip strong").inner_text().removeprefix("Block "))
        action()
    expect(ui.panel("Block map")).to_contain_text(f"Blocks {slots[0]}\N{EN DASH}{slots[1]} of 512")
    ui.page.go_back()
    expect(ui.panel("Block map")).to_contain_text("Blocks 0\N{EN DASH}511 of 512")


def test_search_zoom_and_block_selection_work_by_keyboard(ui, cluster):
    stored = cluster.store("keyboard", 3)
    keyboard = ui.page.keyboard
    ui.show("Cluster")
    keyboard.press("/")
    expect(ui.page.get_by_role("textbox", name="Search")).to_be_focused()
    keyboard.insert_text(stored.prompt)
    keyboard.press("Enter")
    key = ui.selection.locator("code").inner_text()
    ui.card(stored.holder).get_by_role("link", name="Host memory").press("Enter")
    expect(ui.panel("Block map")).to_contain_text("Blocks 0\N{EN DASH}511 of 512")
    ui.page.get_by_role("button", name="Zoom in").press("Enter")
    expect(ui.panel("Block map")).not_to_contain_text("Blocks 0\N{EN DASH}511")
    ui.grid(stored.holder).focus()
    for _ in range(128):
        keyboard.press("ArrowRight")
        if key in ui.page.locator(".tooltip").inner_text():
            break
    keyboard.press("Enter")
    expect(ui.page).to_have_url(re.compile(f"prefix={key}"))
    keyboard.press("-")
    expect(ui.panel("Block map")).to_contain_text("Blocks 0\N{EN DASH}511 of 512")
    keyboard.press("?")
    expect(ui.dialog).to_contain_text("Keyboard shortcuts")
    keyboard.press("Escape")
    keyboard.press("4")
    expect(ui.panel("Recent requests")).to_be_visible()
