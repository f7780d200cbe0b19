import { memo } from 'react'
import { hexLines } from '../model/bytes'
import { bytes as size } from '../model/format'

const HEX_BYTES_MAX = 4096

export const HexDump = memo(function HexDump({ value }: { value: Uint8Array }) {
  const lines = hexLines(value, HEX_BYTES_MAX)
  return (
    <section aria-label="Value bytes">
      <h3>Bytes</h3>
      <div className="scroller hex" role="region" aria-label="Hex dump" tabIndex={0}>
        <table className="mono">
          <thead className="unseen">
            <tr>
              <th scope="col">Offset</th>
              <th scope="col">Hex</th>
              <th scope="col">Text</th>
            </tr>
          </thead>
          <tbody>
            {lines.map((line) => (
              <tr key={line.offset}>
                <td className="soft">{line.offset}</td>
                <td>{line.hex}</td>
                <td>{line.text}</td>
              </tr>
            ))}
          </tbody>
        </table>
      </div>
      {value.length > HEX_BYTES_MAX && <p className="soft small">Showing the first {size(HEX_BYTES_MAX)} of {size(value.length)}.</p>}
    </section>
  )
})
