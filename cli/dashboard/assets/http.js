// Requests to the dashboard's server.

/** How long a polled request may take, in milliseconds. Measuring large volumes is slow. */
const TIMEOUT = 300_000;

// The token moves from the URL to the tab's storage. A cookie would also be sent to other ports of this host.
const givenToken = new URLSearchParams(location.search).get("token");
if (givenToken) {
  sessionStorage.setItem("token", givenToken);
  history.replaceState(undefined, "", `/${location.hash}`);
}
const token = sessionStorage.getItem("token") ?? localStorage.getItem("token");

/** Offers the token to new tabs. Only one that has worked is shared, so that an old link spoils no other tab. */
export const shareToken = () => token && localStorage.setItem("token", token);

/** @param {string} address */
export function withToken(address) {
  return token ? `${address}${address.includes("?") ? "&" : "?"}token=${encodeURIComponent(token)}` : address;
}

/** @param {unknown} error */
export const messageOf = (error) => (error instanceof Error ? error.message : String(error));

/**
 * Throws the server's message unless the request succeeds.
 * @param {string} address
 * @param {RequestInit} options
 */
export async function request(address, options) {
  const response = await fetch(withToken(address), options).catch(() => {
    throw new Error("the dashboard does not respond");
  });
  if (response.ok) return response;
  const isJson = response.headers.get("Content-Type") === "application/json";
  throw new Error((isJson ? (await response.json()).message : await response.text()) || `HTTP ${response.status}`);
}

/**
 * Requests JSON every `interval` milliseconds while the page is visible. Returns the function that stops it.
 * @template T
 * @param {string} address
 * @param {number} interval
 * @param {(response: T) => void} onResponse
 * @param {(message: string) => void} onError
 */
export function poll(address, interval, onResponse, onError, timeout = TIMEOUT) {
  const closing = new AbortController();
  let timer = 0;
  const refresh = async () => {
    if (!document.hidden) {
      try {
        const signal = AbortSignal.any([closing.signal, AbortSignal.timeout(timeout)]);
        onResponse(await (await request(address, { signal })).json());
      } catch (error) {
        if (!closing.signal.aborted) onError(messageOf(error));
      }
    }
    if (!closing.signal.aborted) timer = setTimeout(refresh, document.hidden ? 1000 : interval);
  };
  refresh();
  return () => {
    closing.abort();
    clearTimeout(timer);
  };
}
