// A terminal's screen: what a program writes to an xterm, as lines of a page.
import { h } from "./dom.js";

/** Lines that are kept above the screen. */
const PAST_MAX = 2000;
const PLAIN = { fg: "", bg: "", class: "" };
/** What the letters are while a program draws boxes. */
const BOXES = "◆▒␉␌␍␊°±␤␋┘┐┌└┼⎺⎻─⎼⎽├┤┴┬│≤≥π≠£·";
/** Characters that take two places. */
const WIDE =
  /[\u1100-\u115f\u2e80-\ua4cf\uac00-\ud7a3\uf900-\ufaff\ufe30-\ufe6f\uff00-\uff60\uffe0-\uffe6\u{1f300}-\u{1f64f}\u{1f680}-\u{1f9ff}\u{20000}-\u{3fffd}]/u;
const JOINS = /[\p{M}\u200b-\u200f]/u;

/** @typedef {typeof PLAIN} Style */
/** @typedef {{characters: string[], styles: Style[], element?: HTMLElement, isChanged?: boolean, cursor?: number}} Line */

export class Screen {
  rows = 24;
  columns = 80;
  row = 0;
  column = 0;
  /** The margins of the scrolling region. */
  top = 0;
  bottom = 0;
  /** @type {Line[]} */ lines = [];
  /** @type {Line[]} */ past = [];
  /**
   * The main screen, while the alternate one is shown.
   * @type {{lines: Line[], row: number, column: number} | undefined}
   */
  other;
  /** @type {number | undefined} */ frame;
  style = PLAIN;
  look = { flags: /** @type {Set<string>} */ (new Set()), fg: "", bg: "" };
  saved = { row: 0, column: 0, style: PLAIN };
  decoder = new TextDecoder();
  isAtEnd = true;
  isApplication = false;
  waits = false;
  /** An incomplete escape sequence. */
  rest = "";

  /** @param {HTMLElement} view @param {(reply: string) => unknown} answer */
  constructor(view, answer) {
    this.view = view;
    this.answer = answer;
    // New output scrolls the view only while it is at the end.
    const note = () => (this.isAtEnd = view.scrollHeight - view.scrollTop - view.clientHeight < 24);
    view.addEventListener("scroll", note, { passive: true });
    this.reset();
  }

  reset() {
    this.decoder = new TextDecoder();
    this.isApplication = this.isPasteMarked = false;
    this.lines = this.blankScreen();
    this.other = undefined;
    this.past = [];
    this.rest = "";
    this.style = PLAIN;
    this.look = { flags: new Set(), fg: "", bg: "" };
    [this.row, this.column, this.top, this.bottom] = [0, 0, 0, this.rows - 1];
    this.wraps = this.isShown = true;
    this.waits = this.isBoxes = false;
    this.saved = { row: 0, column: 0, style: PLAIN };
    this.view.replaceChildren();
    this.draw();
  }

  /** @returns {Line} */
  blank() {
    return { characters: [], styles: [], element: undefined };
  }

  blankScreen() {
    return Array.from({ length: this.rows }, () => this.blank());
  }

  /** Width and height of a character. */
  cell() {
    const probe = h("span", {}, "0".repeat(100));
    const line = h("div", { class: "probe" }, probe);
    this.view.append(line);
    const { width, height } = probe.getBoundingClientRect();
    const { height: whole } = line.getBoundingClientRect();
    line.remove();
    return [width / 100 || 8, whole || height || 16];
  }

  /** @param {number} rows @param {number} columns */
  resize(rows, columns) {
    /** @param {Line[]} lines @param {boolean} keeps */
    const fit = (lines, keeps) => {
      while (lines.length > rows) {
        // Empty lines below go first.
        if (lines.length - 1 > this.row && !lines.at(-1)?.characters.length) lines.pop();
        else {
          const gone = lines.shift();
          if (keeps && gone) this.keep(gone);
          this.row = Math.max(0, this.row - 1);
        }
      }
      while (lines.length < rows) lines.push(this.blank());
      for (const line of lines.filter(({ characters }) => characters.length > columns)) {
        line.characters.length = line.styles.length = columns;
        this.touch(line);
      }
    };
    fit(this.lines, !this.other);
    if (this.other) fit(this.other.lines, false);
    Object.assign(this, { rows, columns, top: 0, bottom: rows - 1 });
    this.row = Math.min(this.row, rows - 1);
    this.column = Math.min(this.column, columns - 1);
    this.draw();
  }

  /** @param {Uint8Array} bytes */
  write(bytes) {
    const text = this.rest + this.decoder.decode(bytes, { stream: true });
    this.rest = "";
    let at = 0;
    while (at < text.length) {
      const code = text.charCodeAt(at);
      if (code === 0x1b) {
        const length = this.escape(text, at);
        if (!length) {
          // The rest of it comes with the next bytes; what never ends is no sequence.
          if (text.length - at < 4096) this.rest = text.slice(at);
          break;
        }
        at += length;
      } else if (code < 0x20 || code === 0x7f) {
        this.control(code);
        at += 1;
      } else {
        const character = String.fromCodePoint(text.codePointAt(at) ?? code);
        this.put(character);
        at += character.length;
      }
    }
    this.draw();
  }

  /** @param {string} character */
  put(character) {
    if (character > "\u02ff" && JOINS.test(character)) {
      const line = this.lines[this.row];
      const before = this.waits ? this.column : this.column - 1;
      if (line.characters[before]) line.characters[before] += character;
      return this.touch(line);
    }
    const width = character > "\u10ff" && WIDE.test(character) ? 2 : 1;
    if (this.waits || (width === 2 && this.column === this.columns - 1)) {
      if (this.wraps) {
        this.column = 0;
        this.feed();
      }
      this.waits = false;
    }
    const line = this.lines[this.row];
    this.fill(line, this.column);
    const drawn =
      this.isBoxes && character >= "`" && character <= "~" ? BOXES[character.charCodeAt(0) - 96] : character;
    [line.characters[this.column], line.styles[this.column]] = [drawn, this.style];
    if (width === 2) [line.characters[this.column + 1], line.styles[this.column + 1]] = ["", this.style];
    this.touch(line);
    if (this.column + width >= this.columns) [this.column, this.waits] = [this.columns - 1, true];
    else this.column += width;
  }

  /** @param {Line} line @param {number} until */
  fill(line, until) {
    while (line.characters.length < until) {
      line.characters.push(" ");
      line.styles.push(PLAIN);
    }
  }

  /** @param {Line} line */
  touch(line) {
    line.isChanged = true;
  }

  /** @param {number} code */
  control(code) {
    if (code === 8) this.move(this.row, this.column - 1);
    else if (code === 9) this.move(this.row, (Math.floor(this.column / 8) + 1) * 8);
    else if (code >= 10 && code <= 12) this.feed();
    else if (code === 13) this.move(this.row, 0);
    else if (code === 14) this.isBoxes = true;
    else if (code === 15) this.isBoxes = false;
  }

  /** @param {number} row @param {number} column */
  move(row, column) {
    this.row = Math.max(0, Math.min(this.rows - 1, row));
    this.column = Math.max(0, Math.min(this.columns - 1, column));
    this.waits = false;
  }

  feed() {
    this.waits = false;
    if (this.row === this.bottom) this.scroll(1);
    else this.row = Math.min(this.rows - 1, this.row + 1);
  }

  /** Moves the lines between the margins up, or down if `count` is negative. @param {number} count */
  scroll(count, top = this.top) {
    for (; count > 0; count -= 1) {
      const [gone] = this.lines.splice(top, 1);
      if (top === 0 && !this.other) this.keep(gone);
      this.lines.splice(this.bottom, 0, this.blank());
    }
    for (; count < 0; count += 1) {
      this.lines.splice(this.bottom, 1);
      this.lines.splice(top, 0, this.blank());
    }
  }

  /** @param {Line} line */
  keep(line) {
    this.past.push(line);
    if (this.past.length > PAST_MAX) this.past.shift()?.element?.remove();
  }

  /**
   * Carries out the sequence at `at`; its length, or 0 while it is not whole.
   * @param {string} text
   * @param {number} at
   */
  escape(text, at) {
    const kind = text[at + 1];
    if (!kind) return 0;
    if (kind === "[") {
      const match = /^([?>=!]?)([\d;:]*)([ -/]*)([@-~])/.exec(text.slice(at + 2, at + 80));
      if (!match) return text.length - at > 80 ? 2 : 0;
      const numbers = match[2].split(/[;:]/).map((number) => Number(number || 0));
      if (match[3] === "") this.sequence(match[4], numbers, match[1]);
      return 2 + match[0].length;
    }
    if ("]PX^_".includes(kind)) {
      // Titles and the like.
      const end = /\x07|\x1b\\/.exec(text.slice(at + 2));
      return end ? 2 + end.index + end[0].length : 0;
    }
    if ("()*+#%".includes(kind)) {
      if (text.length < at + 3) return 0;
      if (kind === "(") this.isBoxes = text[at + 2] === "0";
      return 3;
    }
    if (kind === "7") this.save();
    else if (kind === "8") this.restore();
    else if (kind === "D") this.feed();
    else if (kind === "E") {
      this.feed();
      this.column = 0;
    } else if (kind === "M") this.row === this.top ? this.scroll(-1) : this.move(this.row - 1, this.column);
    else if (kind === "c") this.reset();
    return 2;
  }

  save() {
    this.saved = { row: this.row, column: this.column, style: this.style };
  }

  restore() {
    this.move(this.saved.row, this.saved.column);
    this.style = this.saved.style;
  }

  /** @param {string} final @param {number[]} numbers @param {string} mark */
  sequence(final, numbers, mark) {
    const [first, second] = numbers;
    // What is moved further is gone in any case: a program must not keep the page busy with a number.
    const count = Math.min(first || 1, this.rows + this.columns);
    const line = this.lines[this.row];
    if (mark === "?" && "hl".includes(final)) return numbers.forEach((mode) => this.mode(mode, final === "h"));
    if (mark) return undefined;
    switch (final) {
      case "A":
        return this.move(this.row - count, this.column);
      case "B":
      case "e":
        return this.move(this.row + count, this.column);
      case "C":
      case "a":
        return this.move(this.row, this.column + count);
      case "D":
        return this.move(this.row, this.column - count);
      case "E":
        return this.move(this.row + count, 0);
      case "F":
        return this.move(this.row - count, 0);
      case "G":
      case "`":
        return this.move(this.row, count - 1);
      case "H":
      case "f":
        return this.move(count - 1, (second || 1) - 1);
      case "d":
        return this.move(count - 1, this.column);
      case "J":
        return this.eraseScreen(first);
      case "K":
        return this.eraseLine(line, first);
      case "L":
        return this.row >= this.top && this.row <= this.bottom && this.scroll(-count, this.row);
      case "M":
        return this.row >= this.top && this.row <= this.bottom && this.drop(count);
      case "P":
        return this.shift(line, (cells) => cells.splice(this.column, count));
      case "X":
        return this.shift(line, (cells, blank) => cells.fill(blank, this.column, this.column + count));
      case "@":
        return this.shift(line, (cells, blank) => {
          cells.splice(this.column, 0, ...Array(count).fill(blank));
          cells.length = Math.min(cells.length, this.columns);
        });
      case "S":
        return this.scroll(count);
      case "T":
        return this.scroll(-count);
      case "m":
        return this.setStyle(numbers);
      case "r": {
        const bottom = Math.min(second || this.rows, this.rows) - 1;
        if (count - 1 >= bottom) return undefined;
        [this.top, this.bottom] = [count - 1, bottom];
        return this.move(0, 0);
      }
      case "s":
        return this.save();
      case "u":
        return this.restore();
      case "n":
        return first === 6 && this.answer(`\x1b[${this.row + 1};${this.column + 1}R`);
      case "c":
        return this.answer("\x1b[?1;2c");
    }
    return undefined;
  }

  /** Removes lines here without keeping them above. @param {number} count */
  drop(count) {
    for (; count > 0; count -= 1) {
      this.lines.splice(this.row, 1);
      this.lines.splice(this.bottom, 0, this.blank());
    }
  }

  /** @param {Line} line @param {<T>(cells: T[], blank: T) => unknown} change */
  shift(line, change) {
    this.fill(line, this.column);
    change(line.characters, " ");
    change(line.styles, this.background());
    this.touch(line);
  }

  background() {
    return this.style.bg ? { ...PLAIN, bg: this.style.bg } : PLAIN;
  }

  /** @param {Line} line */
  eraseLine(line, how = 0, column = this.column) {
    const [from, to] = [how === 0 ? column : 0, how === 1 ? column + 1 : this.columns];
    const style = this.background();
    this.fill(line, from);
    if (to >= line.characters.length && style === PLAIN)
      line.characters.length = line.styles.length = Math.min(from, line.characters.length);
    else {
      this.fill(line, to);
      line.characters.fill(" ", from, to);
      line.styles.fill(style, from, to);
    }
    this.touch(line);
  }

  eraseScreen(how = 0) {
    if (how === 3) {
      for (const line of this.past) line.element?.remove();
      this.past = [];
      return;
    }
    this.lines.forEach((line, row) => {
      if (row === this.row && how !== 2) this.eraseLine(line, how);
      else if (how === 2 || (how === 0 ? row > this.row : row < this.row)) this.eraseLine(line, 2);
    });
  }

  /** @param {number} mode @param {boolean} isOn */
  mode(mode, isOn) {
    if (mode === 1) this.isApplication = isOn;
    else if (mode === 7) this.wraps = isOn;
    else if (mode === 25) this.isShown = isOn;
    else if (mode === 2004) this.isPasteMarked = isOn;
    else if ([47, 1047, 1049].includes(mode) && isOn !== Boolean(this.other)) {
      if (isOn) {
        this.other = { lines: this.lines, row: this.row, column: this.column };
        this.lines = this.blankScreen();
      } else if (this.other) {
        this.lines = this.other.lines;
        this.move(this.other.row, this.other.column);
        this.other = undefined;
      }
      [this.top, this.bottom] = [0, this.rows - 1];
    }
  }

  /** @param {number[]} numbers */
  setStyle(numbers) {
    const { flags } = this.look;
    /** @type {Record<number, string>} */
    const names = { 1: "bold", 2: "faint", 3: "italic", 4: "under", 7: "turned", 9: "struck" };
    for (let at = 0; at < numbers.length; at += 1) {
      const number = numbers[at];
      if (number === 0) ((this.look = { flags, fg: "", bg: "" }), flags.clear());
      else if (names[number]) flags.add(names[number]);
      else if (number === 22) (flags.delete("bold"), flags.delete("faint"));
      else if (number >= 23 && number <= 29) flags.delete(names[number - 20]);
      else if (number === 38 || number === 48) {
        const [colour, taken] = extended(numbers.slice(at + 1));
        this.look[number === 38 ? "fg" : "bg"] = colour;
        at += taken;
      } else if (number === 39) this.look.fg = "";
      else if (number === 49) this.look.bg = "";
      else {
        const [ground, colour] = [Math.floor(number / 10), number % 10];
        if (colour < 8 && (ground === 3 || ground === 9)) this.look.fg = `var(--c${colour + (ground === 9 ? 8 : 0)})`;
        if (colour < 8 && (ground === 4 || ground === 10)) this.look.bg = `var(--c${colour + (ground === 10 ? 8 : 0)})`;
      }
    }
    const { fg, bg } = this.look;
    const colours = flags.has("turned") ? { fg: bg || "var(--paper)", bg: fg || "var(--ink)" } : { fg, bg };
    this.style = { ...colours, class: [...flags].filter((flag) => flag !== "turned").join(" ") };
    if (!fg && !bg && !flags.size) this.style = PLAIN;
  }

  /** Draws the changed lines, at most once per frame. */
  draw() {
    this.frame ??= requestAnimationFrame(() => {
      this.frame = undefined;
      this.place(this.other ? this.lines : this.past.concat(this.lines));
      // Lines can scroll off the screen before their first frame.
      for (const line of this.past) if (line.element && (line.isChanged || line.cursor !== -1)) this.paint(line, -1);
      this.lines.forEach((line, row) => {
        const cursor = this.isShown && row === this.row ? this.column : -1;
        if (line.isChanged || line.cursor !== cursor) this.paint(line, cursor);
      });
      if (this.isAtEnd) this.view.scrollTop = this.view.scrollHeight;
    });
  }

  /** @param {Line[]} lines */
  place(lines) {
    /** @type {Set<Element>} */
    const shown = new Set(lines.map((line) => (line.element ??= this.begin(line))));
    for (const element of [...this.view.children]) if (!shown.has(element)) element.remove();
    let next = this.view.firstElementChild;
    for (const element of shown) {
      if (element === next) next = next.nextElementSibling;
      else this.view.insertBefore(element, next);
    }
  }

  /** @param {Line} line */
  begin(line) {
    this.touch(line);
    return h("div");
  }

  /** A line in pieces that look the same. @param {Line} line @param {number} cursor */
  paint(line, cursor) {
    [line.isChanged, line.cursor] = [false, cursor];
    /** @type {{text: string, look: Style, isCursor: boolean}[]} */
    const pieces = [];
    const length = Math.max(line.characters.length, cursor + 1);
    for (let at = 0; at < length; at += 1) {
      const [character, look] = [line.characters[at] ?? " ", line.styles[at] ?? PLAIN];
      const last = pieces.at(-1);
      if (last && last.look === look && at !== cursor && !last.isCursor) last.text += character;
      else pieces.push({ text: character, look, isCursor: at === cursor });
    }
    line.element?.replaceChildren(
      ...pieces.map(({ text, look, isCursor }) => {
        if (look === PLAIN && !isCursor) return document.createTextNode(text);
        const piece = h("span", { class: `${look.class}${isCursor ? " cursor" : ""}` || false }, text || " ");
        if (look.fg) piece.style.color = look.fg;
        if (look.bg) piece.style.backgroundColor = look.bg;
        return piece;
      }),
    );
  }
}

/**
 * One of 256 colours, or any: with how many numbers it took.
 * @param {number[]} input
 * @returns {[string, number]}
 */
function extended([kind, first = 0, second = 0, third = 0]) {
  if (kind === 2) return [`rgb(${first} ${second} ${third})`, 4];
  if (kind !== 5) return ["", 0];
  if (first < 16) return [`var(--c${first})`, 2];
  if (first >= 232)
    return [
      `rgb(${Array(3)
        .fill(8 + 10 * (first - 232))
        .join(" ")})`,
      2,
    ];
  /** @param {number} size */
  const part = (size) => [0, 95, 135, 175, 215, 255][Math.floor((first - 16) / size) % 6];
  return [`rgb(${part(36)} ${part(6)} ${part(1)})`, 2];
}
