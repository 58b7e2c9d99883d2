// The URL's fragment names the page and its filters, as in `#usage?policy=api&min_share=0.8`, so
// that a page can be bookmarked or shared. It can hold a key, because browsers never send the
// fragment to a server.

/** Returns `{ page, params }`. */
export function currentRoute() {
  const [page, ...query] = location.hash.slice(1).split("?");
  return { page, params: Object.fromEntries(new URLSearchParams(query.join("?"))) };
}

/** Appends the parameters that are not empty. */
export function withQuery(path, params) {
  const present = Object.entries(params).filter(([, value]) => value);
  return present.length > 0 ? `${path}?${new URLSearchParams(present)}` : path;
}

/** Final punctuation is escaped, because chat programs leave it out of a link, which changes the key. */
export function pageUrl(page, params = {}) {
  const escape = (character) => `%${character.charCodeAt(0).toString(16).toUpperCase()}`;
  return withQuery(`#${page}`, params).replace(/[.*_+-]$/, (last) => escape(last === "+" ? " " : last));
}

/** Opens a page before it returns, or reloads it if it is open. */
export function navigate(page, params) {
  const url = pageUrl(page, params);
  if (url !== location.hash) history.pushState(null, "", url);
  dispatchEvent(new HashChangeEvent("hashchange"));
}

/** Makes a form open `page`, with its fields as the parameters. */
export function navigateOnSubmit(form, page) {
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    const fields = [...new FormData(form)].map(([name, value]) => [name, value.trim()]);
    navigate(page, Object.fromEntries(fields));
  });
  form.addEventListener("change", ({ target }) => {
    if (target instanceof HTMLSelectElement) form.requestSubmit();
  });
}
