// Reads and writes tar archives, in which the API transfers files.

const BLOCK = 512;

export interface TarFile {
  name: string;
  content: Blob;
}

/** Returns the regular files of an archive. */
export async function unpack(archive: Blob): Promise<TarFile[]> {
  const files: TarFile[] = [];
  let longName = '';
  for (let at = 0; at + BLOCK <= archive.size; ) {
    const header = new Uint8Array(await archive.slice(at, at + BLOCK).arrayBuffer());
    if (header[0] === 0) break;
    const size = number(header.subarray(124, 136));
    const type = String.fromCharCode(header[156]!);
    const content = archive.slice(at + BLOCK, at + BLOCK + size);
    at += BLOCK + Math.ceil(size / BLOCK) * BLOCK;
    if (type === 'L') {
      longName = text(new Uint8Array(await content.arrayBuffer()));
    } else if (type === 'x') {
      // Records have the form `LENGTH path=NAME`.
      longName = /^\d+ path=(.*)$/m.exec(await content.text())?.[1] ?? longName;
    } else {
      const prefix = text(header.subarray(257, 262)) === 'ustar' ? text(header.subarray(345, 500)) : '';
      const name = longName || (prefix ? `${prefix}/` : '') + text(header.subarray(0, 100));
      if (type === '0' || type === '\0') files.push({ name, content });
      longName = '';
    }
  }
  return files;
}

/** Returns an archive with these files. */
export function pack(files: readonly TarFile[]): Blob {
  const parts: BlobPart[] = [];
  const entry = (name: Uint8Array, content: Blob, type: string) => {
    parts.push(header(name, content.size, type), content, new Uint8Array((BLOCK - (content.size % BLOCK)) % BLOCK));
  };
  for (const { name, content } of files) {
    const encoded = new TextEncoder().encode(name);
    if (encoded.length > 99) entry(new TextEncoder().encode('././@LongLink'), new Blob([encoded, '\0']), 'L');
    entry(encoded.subarray(0, 99), content, '0');
  }
  parts.push(new Uint8Array(2 * BLOCK));
  return new Blob(parts);
}

function header(name: Uint8Array, size: number, type: string): Uint8Array<ArrayBuffer> {
  const bytes = new Uint8Array(BLOCK);
  const write = (text: string, at: number) => bytes.set(new TextEncoder().encode(text), at);
  bytes.set(name);
  write('0000644\0', 100);
  write('0000000\0', 108);
  write('0000000\0', 116);
  write(`${size.toString(8).padStart(11, '0')}\0`, 124);
  write(`${Math.floor(Date.now() / 1000).toString(8).padStart(11, '0')}\0`, 136);
  write('        ', 148);
  write(type, 156);
  write('ustar\u000000', 257);
  const sum = bytes.reduce((sum, byte) => sum + byte, 0);
  write(`${sum.toString(8).padStart(6, '0')}\0 `, 148);
  return bytes;
}

/** Parses an octal number. Sizes from 8 GiB on are binary, with the first bit set. */
function number(field: Uint8Array): number {
  if (field[0]! & 0x80) return field.subarray(1).reduce((value, byte) => value * 256 + byte, 0);
  return parseInt(text(field).trim() || '0', 8);
}

function text(field: Uint8Array): string {
  const end = field.indexOf(0);
  return new TextDecoder().decode(end < 0 ? field : field.subarray(0, end));
}
