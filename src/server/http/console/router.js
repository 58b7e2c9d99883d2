// The URL's fragment names the page and its filters, as in `#usage?policy=api&min_share=0.8`, so
// that a page can be bookmarked or shared. Browsers never send the fragment to a server, but they
// do keep it in their history. So it may hold a key that the node has listed, and never one that the
// user has typed, which could be a secret.

/** The parameters of the private URLs, by their ids. A reload forgets them. */
const privateParams = new Map();

/**
 * `isPrivate` is set if the parameters are not in the URL.
 * @returns {{ page: string, params: Record<string, string>, isPrivate: boolean }}
 */
export function currentRoute() {
  const [page, ...query] = location.hash.slice(1).split("?");
  const params = Object.fromEntries(new URLSearchParams(query.join("?")));
  return { page, params: privateParams.get(params.id) ?? params, isPrivate: privateParams.has(params.id) };
}

/** Appends the parameters that are not empty. */
function withQuery(path, params) {
  const present = Object.entries(params).filter(([, value]) => value);
  return present.length > 0 ? `${path}?${new URLSearchParams(present)}` : path;
}

/** Final punctuation is escaped, because chat programs leave it out of a link, which changes the key. */
export function pageUrl(page, params = {}) {
  const percentEncode = (character) => `%${character.charCodeAt(0).toString(16).toUpperCase()}`;
  return withQuery(`#${page}`, params).replace(/[.*_+-]$/, (last) => percentEncode(last === "+" ? " " : last));
}

/** Like `pageUrl`, but the parameters stay in this tab's memory, and the URL has only a random id. */
export function privateUrl(page, params) {
  const isSame = (id) => JSON.stringify(privateParams.get(id)) === JSON.stringify(params);
  const id = [...privateParams.keys()].find(isSame) ?? Math.random().toString(36).slice(2);
  privateParams.set(id, params);
  return pageUrl(page, { id });
}

/** Opens a page before it returns, or reloads it if it is open. */
export function navigate(url) {
  if (url !== location.hash) history.pushState(null, "", url);
  dispatchEvent(new HashChangeEvent("hashchange"));
}

/**
 * Makes a form open `page`, with its fields as the parameters. They are private unless the policy is
 * a known one, because a key may have been pasted in its place.
 */
export function navigateOnSubmit(form, page) {
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    const fields = [...new FormData(form)].map(([name, value]) => [name, String(value).trim()]);
    const params = Object.fromEntries(fields);
    const known = [...document.querySelectorAll("#policy-names option")].map((option) => option.getAttribute("value"));
    const toUrl = ["", ...known].includes(params.policy) ? pageUrl : privateUrl;
    navigate(toUrl(page, params));
  });
  form.addEventListener("change", ({ target }) => {
    if (target instanceof HTMLSelectElement) form.requestSubmit();
  });
}
