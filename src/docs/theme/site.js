// Renames the dark theme, and turns each <div class="tabs"> into tabs (the WAI-ARIA tabs pattern).
//
// Inside the div, a paragraph that is only a bold name, such as **Python**, starts a tab. Without
// this script, as in a repository's browser, the tabs read as labelled examples one after another.
"use strict";

(() => {
  const STORAGE_KEY = "preferred-tab";

  function isTabName(element) {
    const bold = element.querySelector(":scope > strong");
    return element.tagName === "P" && bold?.textContent === element.textContent;
  }

  function create(tag, attributes) {
    const element = document.createElement(tag);
    for (const [name, value] of Object.entries(attributes)) {
      element.setAttribute(name, value);
    }
    return element;
  }

  /** Rebuilds one div, and returns its tabs as `{ name, button, panel }`. */
  function buildGroup(container, groupIndex) {
    const list = create("div", { role: "tablist" });
    const tabs = [];
    for (const child of [...container.children]) {
      if (!isTabName(child)) {
        // Whatever precedes the first name belongs to no tab.
        if (tabs.length === 0) container.before(child);
        else tabs.at(-1).panel.append(child);
        continue;
      }
      const id = `tab-${groupIndex}-${tabs.length}`;
      const name = child.textContent;
      const button = create("button", { id, role: "tab", "aria-controls": `${id}-panel` });
      const panel = create("div", { id: `${id}-panel`, role: "tabpanel", "aria-labelledby": id });
      button.textContent = name;
      panel.dataset.name = name;
      list.append(button);
      tabs.push({ name, button, panel });
    }
    container.replaceChildren(list, ...tabs.map((tab) => tab.panel));
    return tabs;
  }

  function show(tabs, chosen) {
    for (const tab of tabs) {
      const isChosen = tab === chosen;
      tab.button.setAttribute("aria-selected", isChosen);
      tab.button.tabIndex = isChosen ? 0 : -1;
      tab.panel.hidden = !isChosen;
    }
  }

  function showEverywhere(name) {
    for (const tabs of groups) {
      const chosen = tabs.find((tab) => tab.name === name);
      if (chosen) show(tabs, chosen);
    }
  }

  /** Shows the reader's language on this page and on later ones. */
  function choose({ name, button }) {
    // Groups further up change their height, which would move this one away from the pointer.
    const top = button.getBoundingClientRect().top;
    showEverywhere(name);
    window.scrollBy(0, button.getBoundingClientRect().top - top);
    button.focus();
    localStorage.setItem(STORAGE_KEY, name);
  }

  function listen(tabs) {
    tabs.forEach((tab, index) => {
      tab.button.addEventListener("click", () => choose(tab));
      tab.button.addEventListener("keydown", (event) => {
        const step = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
        if (!step || event.altKey || event.metaKey) return;
        // mdBook would turn the page.
        event.stopPropagation();
        choose(tabs.at((index + step) % tabs.length));
      });
    });
  }

  const groups = [...document.querySelectorAll("div.tabs")].map(buildGroup);
  for (const tabs of groups) {
    listen(tabs);
    show(tabs, tabs[0]);
  }
  showEverywhere(localStorage.getItem(STORAGE_KEY));

  // The site has one dark theme, which mdBook calls "Navy".
  document.getElementById("mdbook-theme-navy").textContent = "Dark";
})();
