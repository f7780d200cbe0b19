// Shortcuts to the prefixes that the user may read, for the Keys and Usage views.

import { Button } from 'react-aria-components'
import { parentOf } from '../model/selection'

/** All prefixes are escaped text. */
type Props = { readable: readonly string[]; choose: (prefix: string) => void }

export function UpOneLevel({ prefix, delimiter, readable, choose }: Props & { prefix: string; delimiter: string }) {
  const parent = parentOf(prefix, delimiter)
  if (delimiter === '' || prefix === '' || !readable.some((each) => parent.startsWith(each))) return null
  return (
    <Button className="button" onPress={() => choose(parent)}>
      Up one level
    </Button>
  )
}

/** Lists the prefixes of a user who may not read every key. */
export function YourPrefixes({ readable, choose }: Props) {
  if (readable.includes('')) return null
  return (
    <div className="prefixes" role="group" aria-label="Your prefixes">
      <span className="soft small">Your prefixes</span>
      {readable.map((each) => (
        <Button key={each} className="button mono" onPress={() => choose(each)}>
          {each}
        </Button>
      ))}
    </div>
  )
}

export function NoPrefixes() {
  return (
    <p className="soft">
      You do not have permission to list any keys. An operator can grant it with <code>shardkv user set</code>.
    </p>
  )
}
