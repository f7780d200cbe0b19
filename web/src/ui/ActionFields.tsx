// The fields of an operator action. A target that cannot be used stays in its list, with the reason.

import { Checkbox, CheckboxGroup, Label } from 'react-aria-components'
import { type Action, hasLeader, proposed, SAFE_REPLICAS } from '../model/actions'
import type { ClusterDocument, NodeDocument } from '../model/documents'
import { groupName } from '../model/view'
import { Check, Field, type Option, Select } from './fields'

type Props = { action: Action; now: ClusterDocument; change: (action: Action) => void }

export function ActionFields({ action, now, change }: Props) {
  switch (action.kind) {
    case 'move': {
      const shards = now.shards.map(({ shard, owner }) => ({
        value: String(shard),
        text: `Shard ${shard} (${owner === null ? 'unassigned' : `group ${owner}`})`,
      }))
      const owner = now.shards[action.shard]?.owner
      const groups = now.config.groups.map((gid) => groupOption(gid, gid === owner ? 'owner' : leaderless(gid, now)))
      return (
        <div className="fields">
          <Select label="Shard" value={String(action.shard)} options={shards} onChange={(v) => change({ ...action, shard: Number(v) })} />
          <GroupSelect label="To group" gid={action.gid} options={groups} onChange={(gid) => change({ ...action, gid })} />
        </div>
      )
    }
    case 'transfer': {
      const group = now.groups.find((each) => each.gid === action.gid)
      const groups = now.groups.map(({ gid }) => groupOption(gid, leaderless(gid, now)))
      const nodes = now.nodes
        .filter(({ node }) => group?.voters.includes(node))
        .map((node) => (node.node === group?.leader ? option(node.node, node.node, 'leader') : nodeOption(node)))
      return (
        <div className="fields">
          <GroupSelect label="Group" gid={action.gid} options={groups} onChange={(gid) => change(proposed('transfer', { gid }, now))} />
          <Select label="To node" value={action.node} options={nodes} onChange={(node) => change({ ...action, node })} />
        </div>
      )
    }
    case 'leave': {
      const groups = now.config.groups.map((gid) => groupOption(gid, null))
      return (
        <div className="fields">
          <GroupSelect label="Group" gid={action.gid} options={groups} onChange={(gid) => change({ ...action, gid })} />
        </div>
      )
    }
    case 'join':
      return (
        <div className="fields">
          <Field label="Group" type="number" value={action.gid} min={1} onChange={(gid) => change({ ...action, gid })} />
          <CheckboxGroup className="checks" value={action.nodes} onChange={(nodes) => change({ ...action, nodes, allowsFew: false })}>
            <Label>Nodes</Label>
            <div className="checks-row">
              {now.nodes.map(nodeOption).map(({ value, text, isDisabled }) => (
                <Checkbox key={value} value={value} className="check" isDisabled={isDisabled === true && !action.nodes.includes(value)}>
                  <span className="check-box" aria-hidden="true" />
                  {text}
                </Checkbox>
              ))}
            </div>
          </CheckboxGroup>
          {action.nodes.length < Math.min(SAFE_REPLICAS, now.nodes.length) && (
            <Check label={`Allow fewer than ${SAFE_REPLICAS} replicas`} value={action.allowsFew} onChange={(allowsFew) => change({ ...action, allowsFew })} />
          )}
        </div>
      )
  }
}

type GroupSelectProps = { label: string; gid: number; options: Option[]; onChange: (gid: number) => void }

function GroupSelect({ label, gid, options, onChange }: GroupSelectProps) {
  return <Select label={label} value={String(gid)} absent={`${groupName(gid)} (removed)`} options={options} onChange={(v) => onChange(Number(v))} />
}

function option(value: string, name: string, obstacle: string | null): Option {
  return { value, text: obstacle === null ? name : `${name} (${obstacle})`, isDisabled: obstacle !== null }
}

const groupOption = (gid: number, obstacle: string | null) => option(String(gid), groupName(gid), obstacle)
const leaderless = (gid: number, now: ClusterDocument) => (hasLeader(gid, now) ? null : 'no leader')

function nodeOption({ node, state, placement = null }: NodeDocument): Option {
  if (state !== 'running') return option(node, node, state === 'silent' ? 'not responding' : state)
  // A node that `ctl replace` has emptied is also called drained, but accepts replicas. The preview tells them apart.
  if (placement === 'drained') return { value: node, text: `${node} (drained)` }
  return option(node, node, placement === 'active' ? null : placement)
}
