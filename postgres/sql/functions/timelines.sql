-- What a row keeps for the timeline of a flow.

-- Adds a command to a row's `commands`, as `CommandLog::push` does. Each entry is its number, the
-- command and the time in Unix milliseconds.
create or replace function handover.with_command(commands jsonb, command text) returns jsonb language plpgsql as $$
begin
    if commands->-1->>1 = command and command <> 'retry' then
        return commands;
    end if;
    return case when jsonb_array_length(commands) >= 16 then commands - 0 else coalesce(commands, '[]') end
        || jsonb_build_array(jsonb_build_array(coalesce((commands->-1->>0)::bigint, 0) + 1, command, handover.unix_ms(clock_timestamp())));
end $$;

-- What stays of a cancelled flow's checkpoint, as in `envelope::remains`: all of it if the state has
-- at most 16 KiB, and otherwise its header, which has the steps. Null for other tasks.
create or replace function handover.remains(a_name text, a_state bytea) returns bytea language plpgsql stable as $$
declare
    -- Enough for the largest header and such a state.
    checkpoint constant bytea := handover.whole_state(a_name, a_state, 82000);
    -- The magic, the version, and the lengths of the header and the state.
    fixed constant bytea := substring(checkpoint for 18);
    header bytea;
begin
    if length(fixed) = 18 and substring(fixed for 8) = 'HOCP'::bytea || decode('00010000', 'hex') then
        header := substring(checkpoint for 18 + get_byte(fixed, 8) * 256 + get_byte(fixed, 9));
        -- The field's name as MessagePack.
        if position(decode('a5', 'hex') || 'trail'::bytea in header) > 0 then
            return case when substring(fixed from 11) <= int8send(16384) then checkpoint else header end;
        end if;
    end if;
    return null;
end $$;
