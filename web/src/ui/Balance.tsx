import type { BalanceDocument } from '../model/documents'
import { balanceNotes, peakLabels } from '../model/view'
import { Panel } from './parts'

/** Shows how even the nodes are, and what rebalancing does next or why it does nothing. */
export function Balance({ balance, migrating }: { balance: BalanceDocument; migrating: boolean }) {
  const peaks = peakLabels(balance)
  return (
    <Panel title="Balance" id="balance">
      {peaks.length > 0 && (
        <p>
          <span className="soft">Largest share{migrating && ' after the migration'}, relative to an equal share:</span> {peaks.join(', ')}
        </p>
      )}
      {balanceNotes(balance).map((note) => (
        <p key={note} className="soft">
          {note}
        </p>
      ))}
    </Panel>
  )
}
