// Reads and writes tar archives, in which the API transfers files. Archives from sessions are not trusted.
import { bytes } from '../text';

const BLOCK = 512;
/** Size of a long name or of a pax header. */
const MAX_EXTENSION = 64 * 1024;
const DAMAGED = 'The session sent a damaged or incomplete archive.';

export interface TarFile {
  name: string;
  content: Blob;
}

/** Collects a stream. Fails if it has more than `limit` bytes. */
export async function receive(body: ReadableStream<Uint8Array>, limit: number): Promise<Blob> {
  let size = 0;
  const counter = new TransformStream<Uint8Array, Uint8Array>({
    transform(chunk, next) {
      size += chunk.length;
      if (size > limit) next.terminate();
      else next.enqueue(chunk);
    },
  });
  const broken = () => Promise.reject(new Error('The download broke off. "regent session cp" shows the cause.'));
  const archive = await new Response(body.pipeThrough(counter)).blob().catch(broken);
  if (size > limit) throw new Error(`This is larger than ${bytes(limit)}. Use "regent session cp".`);
  return archive;
}

/** Returns the regular files of an archive. Fails unless it is complete. */
export async function unpack(archive: Blob): Promise<TarFile[]> {
  const files: TarFile[] = [];
  let longName = '';
  for (let at = 0; ;) {
    if (at + BLOCK > archive.size) throw new Error(DAMAGED);
    const header = new Uint8Array(await archive.slice(at, at + BLOCK).arrayBuffer());
    if (header.every((byte) => byte === 0)) return files;
    const size = number(header.subarray(124, 136));
    const type = String.fromCharCode(header[156]!);
    const limit = type === 'L' || type === 'x' ? MAX_EXTENSION : archive.size;
    // A size that is not a number fails the comparison, too.
    if (!(size <= limit) || number(header.subarray(148, 156)) !== checksum(header)) throw new Error(DAMAGED);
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
      // The content of a sparse file is not its bytes.
      if (type === 'S') throw new Error('This is a sparse file. Use "regent session cp".');
      longName = '';
    }
  }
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
  write(
    `${Math.floor(Date.now() / 1000)
      .toString(8)
      .padStart(11, '0')}\0`,
    136,
  );
  write(type, 156);
  write('ustar\u000000', 257);
  write(`${checksum(bytes).toString(8).padStart(6, '0')}\0 `, 148);
  return bytes;
}

/** Adds up a header. The field of the checksum counts as spaces. */
function checksum(header: Uint8Array): number {
  return header.reduce((sum, byte, at) => sum + (at >= 148 && at < 156 ? 0x20 : byte), 0);
}

/** Parses an octal number, or a binary one after the byte 0x80. Returns NaN for everything else, also for negative numbers. */
function number(field: Uint8Array): number {
  if (field[0] === 0x80) return field.subarray(1).reduce((value, byte) => value * 256 + byte, 0);
  const digits = text(field).trim();
  return /^[0-7]*$/.test(digits) ? parseInt(digits || '0', 8) : NaN;
}

function text(field: Uint8Array): string {
  const end = field.indexOf(0);
  return new TextDecoder().decode(end < 0 ? field : field.subarray(0, end));
}
