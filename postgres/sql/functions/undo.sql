-- Runs with undos. No cancel ends such a run: it stays cancelling until its holder ends it. The column
-- `undo` is null for every other run, and for an ended run unless that has failed with undos pending.

-- Has locked runs with undos cancelled by a node. A run that no node has waits in handover.undo_queue.
-- If it needs a place under its key's limit again, its stage is 'later' until then, without a time.
create or replace function handover.request_undo(rows_ tid[], retention interval) returns void language plpgsql as $$
begin
    with commanded as (
        update handover.tasks
        set cancelling = retention, command = 'cancel', command_version = handover.next_version(command_version, 'cancel'),
            commands = handover.with_command(commands, 'cancel'),
            wake_at = case when stage <> 'started' or wake_at is not null then timestamptz 'epoch' end,
            retried = retried or stage = 'failed', lease = case when stage <> 'failed' then lease end,
            stage = case when limit_key is not null and (stage <> 'started' or wake_at = handover.never()) then 'later' else 'started' end,
            not_before = null, paused = false, quarantine = null, deaths = 0, error = null, delete_after = null, ended_ms = null
        where ctid = any (rows_) and command is distinct from 'cancel' returning ctid as at, keeper, name, run
    ), noticed as (
        insert into handover.notices (keeper, name, run, is_command) select keeper, name, run, true from commanded where keeper is not null
    )
    select array_agg(at) into rows_ from commanded;
    perform handover.queue_undos(rows_);
    perform pg_notify('handover', '');
end $$;

-- Has a locked run that is cancelling try its undo again. Its keeper gets the cancel with a new version.
-- That version is odd, as that of a pause is, which tells it from a repeated cancel.
create or replace function handover.retry_undo(a_name text) returns void language plpgsql as $$
begin
    with commanded as (
        update handover.tasks
        set command = 'cancel', command_version = handover.next_version(command_version, 'cancel') + 1,
            commands = handover.with_command(commands, 'resume'), paused = false, quarantine = null, deaths = 0
        where name = a_name returning keeper, name, run
    )
    insert into handover.notices (keeper, name, run, is_command) select keeper, name, run, true from commanded where keeper is not null;
    perform handover.notify();
end $$;
