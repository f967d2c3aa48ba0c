// tsconfig.json maps the URLs of xterm.js's modules to this file, because their own types are declared under their npm names.
export { Terminal } from "@xterm/xterm";
export { FitAddon } from "@xterm/addon-fit";
